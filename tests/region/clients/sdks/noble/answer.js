// The noble libraries, which share no code with OpenSSL. Arguments: a key spec, a function, and its values in hex.
import { gcm } from "@noble/ciphers/aes.js";
import { hmac } from "@noble/hashes/hmac.js";
import { sha256 } from "@noble/hashes/sha2.js";
import { randomBytes } from "@noble/hashes/utils.js";
import * as dsa from "@noble/post-quantum/ml-dsa.js";
import * as kem from "@noble/post-quantum/ml-kem.js";

const [spec, name, ...values] = process.argv.slice(2);
const scheme = { ...dsa, ...kem }[spec.toLowerCase().replace(/_(\d+)$/, "$1")];
const join = (...parts) => Buffer.concat(parts);
const hex = (text) => Buffer.from(text, "hex");
const secretKey = (seed) => scheme.keygen(seed).secretKey;

// As docs/internals/formats.md, "Blob" says, for an empty encryption context.
function derive(secret, header) {
  const fixed = join(Buffer.from("keycluster/blob/1\0"), header, sha256(hex("0000")), hex("00000200"));
  return ["00000001", "00000002"].map((counter) => hmac(sha256, secret, join(hex(counter), fixed)));
}

const functions = {
  public: (seed) => [scheme.keygen(seed).publicKey],
  sign: (seed, message) => [scheme.sign(message, secretKey(seed))],
  sign_mu: (seed, mu) => [scheme.internal.sign(mu, secretKey(seed), { externalMu: true })],
  verify: (key, message, signature) => [[scheme.verify(signature, message, key)]],
  verify_mu: (key, mu, signature) => [[scheme.internal.verify(signature, mu, key, { externalMu: true })]],
  encapsulate(key) {
    const { sharedSecret, cipherText } = scheme.encapsulate(key);
    return [sharedSecret, cipherText];
  },
  decapsulate: (seed, ciphertext) => [scheme.decapsulate(ciphertext, secretKey(seed))],
  encrypt(secret, start, plaintext) {
    const [header, nonce, length] = [join(start, randomBytes(16)), randomBytes(12), Buffer.alloc(2)];
    const [key, commitment] = derive(secret, header);
    const additional = join(header, nonce, commitment);
    length.writeUInt16BE(plaintext.length);
    return [join(additional, length, gcm(key, nonce, additional).encrypt(plaintext))];
  },
  decrypt(secret, blob) {
    const [key, commitment] = derive(secret, blob.subarray(0, 51));
    if (!blob.subarray(63, 95).equals(commitment)) throw new Error("another commitment");
    return [gcm(key, blob.subarray(51, 63), blob.subarray(0, 95)).decrypt(blob.subarray(97))];
  },
};

console.log(functions[name](...values.map(hex)).map((bytes) => Buffer.from(bytes).toString("hex")).join(" "));
