// Vault's `awskms` seal: the module that Vault itself seals with.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"

	wrapping "github.com/hashicorp/go-kms-wrapping/v2"
	"github.com/hashicorp/go-kms-wrapping/wrappers/awskms/v2"
)

func must[T any](value T, err error) T {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	return value
}

func main() {
	background := context.Background()
	seal := awskms.NewWrapper()
	must(seal.SetConfig(background, wrapping.WithConfigMap(map[string]string{
		"kms_key_id": os.Getenv("KEY"), "endpoint": os.Getenv("AWS_ENDPOINT_URL")})))
	if os.Args[1] == "seal" {
		blob := must(seal.Encrypt(background, must(os.ReadFile("plain"))))
		must(0, os.WriteFile("sealed", must(json.Marshal(blob)), 0o600))
		return
	}
	var blob wrapping.BlobInfo
	must(0, json.Unmarshal(must(os.ReadFile("sealed")), &blob))
	must(0, os.WriteFile("opened", must(seal.Decrypt(background, &blob)), 0o600))
}
