// AWS's SDK for JavaScript, version 2.
const { KMS, VERSION } = require("aws-sdk");

async function main() {
  const kms = new KMS({ endpoint: process.env.KMS_ENDPOINT, region: process.env.AWS_REGION });
  const { KeyMetadata: key } = await kms.createKey({ Description: "v2" }).promise();
  const context = { table: "customers" };
  const sealed = await kms.encrypt({ KeyId: key.KeyId, Plaintext: "secret", EncryptionContext: context }).promise();
  const opened = await kms.decrypt({ CiphertextBlob: sealed.CiphertextBlob, EncryptionContext: context }).promise();
  let refusal;
  try {
    await kms.decrypt({ CiphertextBlob: sealed.CiphertextBlob }).promise();
  } catch (error) {
    refusal = error.code;
  }
  console.log(JSON.stringify({ version: VERSION, plaintext: opened.Plaintext.toString(), refusal }));
}

main();
