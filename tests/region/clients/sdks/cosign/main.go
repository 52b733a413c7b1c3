// The library by which cosign reaches a KMS, called as its commands generate-key-pair, sign-blob and verify-blob do.
package main

import (
	"bytes"
	"context"
	"crypto"
	"encoding/json"
	"fmt"
	"os"

	"github.com/sigstore/sigstore/pkg/cryptoutils"
	"github.com/sigstore/sigstore/pkg/signature/kms"
	_ "github.com/sigstore/sigstore/pkg/signature/kms/aws"
	"github.com/sigstore/sigstore/pkg/signature/options"
)

func must[T any](value T, err error) T {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	return value
}

// The arguments are the key's URI and its spec. Without a spec the key has the library's default.
func main() {
	background := context.Background()
	key := must(kms.Get(background, os.Args[1], crypto.SHA256))
	spec := key.DefaultAlgorithm()
	if len(os.Args) > 2 {
		spec = os.Args[2]
	}
	public := must(key.CreateKey(background, spec))
	must(0, os.WriteFile("public.pem", must(cryptoutils.MarshalPublicKeyToPEM(public)), 0o600))
	release := must(os.ReadFile("release"))
	signature := must(key.SignMessage(bytes.NewReader(release)))
	must(0, os.WriteFile("signature", signature, 0o600))

	verdict := func(message []byte, atKMS bool) string {
		where := options.WithRemoteVerification(atKMS)
		if err := key.VerifySignature(bytes.NewReader(signature), bytes.NewReader(message), where); err != nil {
			return err.Error()
		}
		return "valid"
	}
	altered := append([]byte("not "), release...)
	must(0, json.NewEncoder(os.Stdout).Encode(map[string]string{
		"here":           verdict(release, false),
		"at KMS":         verdict(release, true),
		"altered here":   verdict(altered, false),
		"altered at KMS": verdict(altered, true),
	}))
}
