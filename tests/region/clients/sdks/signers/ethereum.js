// A signer of ethers whose key is in KMS. It has no provider, so it talks to no chain.
const { AwsKmsSigner } = require("@cuonghx.gu-tech/ethers-aws-kms-signer");
const { Transaction, getAddress, verifyMessage } = require("ethers");

async function main() {
  const signer = new AwsKmsSigner({ keyId: process.env.KEY, region: process.env.AWS_REGION });
  const address = getAddress(await signer.getAddress());
  const senders = [];
  const authors = [];
  for (let nonce = 0; nonce < Number(process.argv[2]); nonce++) {
    const fees = { gasLimit: 21000, maxFeePerGas: 2, maxPriorityFeePerGas: 1 };
    const unsigned = Transaction.from({ type: 2, chainId: 1337, nonce, to: address, value: 1, ...fees });
    const signed = await signer.signTransaction(unsigned);
    senders.push(Transaction.from(signed).from);
    const message = `message ${nonce}`;
    authors.push(verifyMessage(message, await signer.signMessage(message)));
  }
  console.log(JSON.stringify({ address, senders, authors }));
}

main();
