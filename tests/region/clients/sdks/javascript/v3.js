// AWS's SDK for JavaScript, version 3.
const { KMS } = require("@aws-sdk/client-kms");
const { version } = require("@aws-sdk/client-kms/package.json");

async function main() {
  const kms = new KMS({ endpoint: process.env.KMS_ENDPOINT, region: process.env.AWS_REGION });
  const { KeyMetadata: key } = await kms.createKey({ Description: "v3" });
  const context = { table: "customers" };
  const sealed = await kms.encrypt({ KeyId: key.KeyId, Plaintext: Buffer.from("secret"), EncryptionContext: context });
  const opened = await kms.decrypt({ CiphertextBlob: sealed.CiphertextBlob, EncryptionContext: context });
  let refusal;
  try {
    await kms.decrypt({ CiphertextBlob: sealed.CiphertextBlob });
  } catch (error) {
    refusal = error.name;
  }
  console.log(JSON.stringify({ version, plaintext: Buffer.from(opened.Plaintext).toString(), refusal }));
}

main();
