"""The GitHub Actions recipe, with a loopback server in place of GitHub's issuer and token service."""

import json

import yaml

from tests.support.integrations.recipes import REGION, Recipe, workstation
from tests.support.issuer_server import issuer_server, response
from tests.support.token_issuer import AUDIENCE, TokenIssuer

GITHUB = "token.actions.githubusercontent.com"


def github_token(server, issuer, branch):
    ref = f"refs/heads/{branch}"
    claims = {
        "sub": f"repo:example/shop:ref:{ref}",
        "aud": AUDIENCE,
        "ref": ref,
        "repository": "example/shop",
        "repository_owner": "example",
        "job_workflow_ref": f"example/shop/.github/workflows/release.yml@{ref}",
        "head_ref": "",
        "base_ref": "",
        "ref_protected": "true",
        "kubernetes.io": None,
    }
    return response(json.dumps({"value": server.token(issuer, **claims)}).encode())


def test_only_the_trusted_workflow_signs(tmp_path):
    issuer, recipe = TokenIssuer(), Recipe("GitHub Actions")
    with issuer_server(issuer) as server, workstation(tmp_path, "aws", "curl", "python3") as shell:
        recipe.files = {name: text.replace(GITHUB, server.address) for name, text in recipe.files.items()}
        register = f"issuer register {server.url}"
        recipe.scripts = [
            script.replace(GITHUB, server.address).replace(register, f"{register} --issuer-ca issuer.pem")
            for script in recipe.scripts
        ]
        recipe.files["issuer.pem"] = server.ca_pem
        shell.follow(recipe)

        job = yaml.safe_load(recipe.files["release.yml"])["jobs"]["sign"]
        shell.variables |= job["env"] | {
            "AWS_ENDPOINT_URL": shell.region.nodes(REGION)[0].aws,
            "AWS_REGION": REGION,
            "AWS_CA_BUNDLE": shell.region.read()["ca_file"],
            "ACTIONS_ID_TOKEN_REQUEST_URL": f"{server.url}/token?api-version=2.0",
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "runner",
            "CURL_CA_BUNDLE": str(tmp_path / "issuer.pem"),
        }
        step, path = (
            "RUNNER_TEMP=$(mktemp -d -p $PWD)\n" + job["steps"][-1]["run"],
            f"/token?api-version=2.0&audience={AUDIENCE}",
        )
        shell.save({"release.txt": "version 1\n"})
        server.responses[path] = github_token(server, issuer, "main")
        assert "Signature" in shell.run(step)
        server.responses[path] = github_token(server, issuer, "feature")
        assert "AccessDenied" in shell.run(step, status=254)
