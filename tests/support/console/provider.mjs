// Runs oidc-provider with its development login pages. Arguments: the module's path, and the settings as JSON.
// It prints a line for each grant at its token endpoint, and for each revocation.
import { readFileSync } from "node:fs";
import { createServer } from "node:https";

const { default: Provider } = await import(process.argv[2]);
const { port, certificate, key, clients, people, tokenSeconds } = JSON.parse(process.argv[3]);

// The file is read each time, so that a test can change a person's groups, or remove them.
function findAccount(context, accountId) {
  const claims = JSON.parse(readFileSync(people))[accountId];
  return claims && { accountId, claims: () => ({ sub: accountId, ...claims }) };
}

const provider = new Provider(`https://localhost:${port}`, {
  clients,
  findAccount,
  claims: { openid: ["sub", "groups"], email: ["email"], profile: ["preferred_username"] },
  conformIdTokenClaims: false, // Otherwise only the userinfo endpoint has these claims.
  features: { deviceFlow: { enabled: true }, revocation: { enabled: true } },
  pkce: { required: () => true },
  rotateRefreshToken: true, // A refresh token that is used twice revokes the whole login.
  ttl: { IdToken: tokenSeconds },
});
provider.on("grant.success", (context) => console.log(`event ${context.oidc.params.grant_type}`));
provider.on("grant.revoked", () => console.log("event revoked"));
const tls = { cert: readFileSync(certificate), key: readFileSync(key) };
createServer(tls, provider.callback()).listen(port, "127.0.0.1", () => console.log("event listening"));
