// An OpenID provider on loopback: the package oidc-provider, with a page that asks only for a name.
// Arguments: the folder with node_modules, and a JSON file with the settings. It reads the people from that file at each sign-in.
import { generateKeyPairSync } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";

const [folder, file] = process.argv.slice(2);
const { default: Provider } = await import(createRequire(`${folder}/`).resolve("oidc-provider"));
const settings = () => JSON.parse(readFileSync(file, "utf8"));
const key = (...how) => generateKeyPairSync(...how).privateKey.export({ format: "jwk" });
const { issuer, clients } = settings();

const provider = new Provider(issuer, {
  clients,
  jwks: { keys: [key("rsa", { modulusLength: 2048 }), key("ec", { namedCurve: "P-256" }), key("ed25519")] },
  claims: { openid: ["sub"], profile: ["name", "preferred_username", "groups"], email: ["email"] },
  cookies: { keys: ["only for this test"] },
  pkce: { required: () => true },
  // The package's own pages load fonts from the internet.
  features: { devInteractions: { enabled: false } },
  renderError: (context, out) => (context.body = out),
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...settings().people[sub] }) }),
});

async function ask(request, response) {
  const { params } = await provider.interactionDetails(request, response);
  const accountId = new URL(request.url, issuer).searchParams.get("person");
  if (accountId === null) {
    response.setHeader("content-type", "text/html");
    return response.end("<form><input name=person aria-label=Person><button>Continue</button></form>");
  }
  if (!settings().people[accountId]) return provider.interactionFinished(request, response, { error: "access_denied" });
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  await provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
}

const answer = provider.callback();
createServer((request, response) => (request.url.startsWith("/interaction/") ? ask : answer)(request, response)).listen(
  new URL(issuer).port,
  "127.0.0.1",
  () => console.log("ready"),
);
