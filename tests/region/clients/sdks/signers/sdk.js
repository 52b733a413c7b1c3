// AWS's SDK for JavaScript, version 3, makes a key of the given spec and signs the file `release` with it.
const { createPublicKey } = require("node:crypto");
const { readFileSync, writeFileSync } = require("node:fs");
const { KMS } = require("@aws-sdk/client-kms");

async function main() {
  const kms = new KMS();
  const { KeyMetadata: key } = await kms.createKey({ KeySpec: process.argv[2], KeyUsage: "SIGN_VERIFY" });
  const { PublicKey: der } = await kms.getPublicKey({ KeyId: key.KeyId });
  const publicKey = createPublicKey({ key: Buffer.from(der), format: "der", type: "spki" });
  writeFileSync("public.pem", publicKey.export({ format: "pem", type: "spki" }));
  const asked = { KeyId: key.KeyId, Message: readFileSync("release"), SigningAlgorithm: key.SigningAlgorithms[0] };
  const { Signature } = await kms.sign(asked);
  writeFileSync("signature", Signature);
  const { SignatureValid: valid } = await kms.verify({ ...asked, Signature });
  const refusal = await kms.verify({ ...asked, Signature, Message: Buffer.from("altered") }).catch((error) => error.name);
  console.log(JSON.stringify({ valid, refusal }));
}

main();
