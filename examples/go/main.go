// Creates a key, encrypts and decrypts with the AWS SDK for Go, version 2.
//
// Set the environment variables as in docs/start/usage.md, "AWS CLI". Then, in a copy of this directory:
//
//	go mod init example && go mod tidy
//	go run .
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/credentials"
	"github.com/aws/aws-sdk-go-v2/service/kms"
)

func main() {
	endpoint := os.Getenv("AWS_ENDPOINT_URL_KMS")
	if endpoint == "" {
		log.Fatal("set AWS_ENDPOINT_URL_KMS to the address of a node's AWS API")
	}
	client := kms.New(kms.Options{
		BaseEndpoint: aws.String(endpoint),
		Region:       os.Getenv("AWS_DEFAULT_REGION"),
		Credentials: credentials.NewStaticCredentialsProvider(
			os.Getenv("AWS_ACCESS_KEY_ID"), os.Getenv("AWS_SECRET_ACCESS_KEY"), os.Getenv("AWS_SESSION_TOKEN")),
	})
	ctx := context.Background()

	key, err := client.CreateKey(ctx, &kms.CreateKeyInput{Description: aws.String("Go example")})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("created key", *key.KeyMetadata.KeyId)

	// The encryption context isn't secret, but decryption needs the same one.
	encryptionContext := map[string]string{"table": "customers"}
	encrypted, err := client.Encrypt(ctx, &kms.EncryptInput{
		KeyId:             key.KeyMetadata.KeyId,
		Plaintext:         []byte("a secret"),
		EncryptionContext: encryptionContext,
	})
	if err != nil {
		log.Fatal(err)
	}

	decrypted, err := client.Decrypt(ctx, &kms.DecryptInput{
		CiphertextBlob:    encrypted.CiphertextBlob,
		EncryptionContext: encryptionContext,
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("decrypted", string(decrypted.Plaintext))
}
