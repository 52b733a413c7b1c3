// Runs oidc-provider with its development login pages. Arguments: the module's path, and the settings as JSON.
import { readFileSync } from "node:fs";
import { createServer } from "node:https";

const { default: Provider } = await import(process.argv[2]);
const { port, certificate, key, client } = JSON.parse(process.argv[3]);
const provider = new Provider(`https://localhost:${port}`, { clients: [client], pkce: { required: () => true } });
const tls = { cert: readFileSync(certificate), key: readFileSync(key) };
createServer(tls, provider.callback()).listen(port, "127.0.0.1", () => console.log("listening"));
