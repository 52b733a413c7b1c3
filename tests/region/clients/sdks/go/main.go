// AWS's SDK for Go, version 2.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"os"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/credentials"
	"github.com/aws/aws-sdk-go-v2/service/kms"
	kmstypes "github.com/aws/aws-sdk-go-v2/service/kms/types"
	tagging "github.com/aws/aws-sdk-go-v2/service/resourcegroupstaggingapi"
	"github.com/aws/aws-sdk-go-v2/service/resourcegroupstaggingapi/types"
	"github.com/aws/smithy-go"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// checkTagging calls the tagging API, which this SDK sends in CBOR.
func checkTagging(options kms.Options) {
	background := context.Background()
	client := tagging.New(tagging.Options{
		BaseEndpoint: options.BaseEndpoint, Region: options.Region, Credentials: options.Credentials})
	filters := []types.TagFilter{{Key: aws.String("sdk"), Values: []string{"go"}}}
	if len(must(client.GetResources(background, &tagging.GetResourcesInput{TagFilters: filters})).ResourceTagMappingList) == 0 {
		panic("GetResources didn't find the key")
	}
	_, refused := client.GetResources(background, &tagging.GetResourcesInput{ResourcesPerPage: aws.Int32(1000)})
	if _, isTyped := errors.AsType[*types.InvalidParameterException](refused); !isTyped {
		panic(refused)
	}
}

func main() {
	background := context.Background()
	client := kms.New(kms.Options{
		BaseEndpoint: aws.String(os.Getenv("KMS_ENDPOINT")),
		Region:       os.Getenv("AWS_REGION"),
		Credentials: credentials.NewStaticCredentialsProvider(
			os.Getenv("AWS_ACCESS_KEY_ID"), os.Getenv("AWS_SECRET_ACCESS_KEY"), ""),
	})
	tags := []kmstypes.Tag{{TagKey: aws.String("sdk"), TagValue: aws.String("go")}}
	key := must(client.CreateKey(background, &kms.CreateKeyInput{Tags: tags})).KeyMetadata.KeyId
	checkTagging(client.Options())
	table := map[string]string{"table": "customers"}
	sealed := must(client.Encrypt(background,
		&kms.EncryptInput{KeyId: key, Plaintext: []byte("secret"), EncryptionContext: table}))
	opened := must(client.Decrypt(background,
		&kms.DecryptInput{CiphertextBlob: sealed.CiphertextBlob, EncryptionContext: table}))
	_, refused := client.Decrypt(background, &kms.DecryptInput{CiphertextBlob: sealed.CiphertextBlob})
	var refusal smithy.APIError
	errors.As(refused, &refusal)
	must(0, json.NewEncoder(os.Stdout).Encode(map[string]string{
		"version": aws.SDKVersion, "plaintext": string(opened.Plaintext), "refusal": refusal.ErrorCode()}))
}
