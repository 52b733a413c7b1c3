// Creates a key, encrypts and decrypts with the AWS SDK for JavaScript, version 3.
//
// Set the environment variables as in docs/start/usage.md, "AWS CLI". Then, in a copy of this directory:
//
//     npm install @aws-sdk/client-kms
//     node example.mjs
import { KMS } from "@aws-sdk/client-kms";

const endpoint = process.env.AWS_ENDPOINT_URL_KMS;
if (!endpoint) {
  throw new Error("set AWS_ENDPOINT_URL_KMS to the address of a node's AWS API");
}
// The SDK reads the access key from the environment.
const kms = new KMS({ endpoint, region: process.env.AWS_DEFAULT_REGION });

const { KeyMetadata: key } = await kms.createKey({ Description: "JavaScript example" });
console.log("created key", key.KeyId);

// The encryption context isn't secret, but decryption needs the same one.
const context = { table: "customers" };
const { CiphertextBlob } = await kms.encrypt({
  KeyId: key.KeyId,
  Plaintext: Buffer.from("a secret"),
  EncryptionContext: context,
});

const { Plaintext } = await kms.decrypt({ CiphertextBlob, EncryptionContext: context });
console.log("decrypted", Buffer.from(Plaintext).toString());
