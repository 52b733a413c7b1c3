"""Runs OpenTofu with the real AWS provider, and the provider block of docs/integrations/recipes.md."""

import json

from tests.support.integrations.recipes import Recipe
from tests.support.programs import INSTALLED

PROVIDER = "registry.terraform.io/hashicorp/aws"
RECIPE = "Terraform and OpenTofu"


def install_provider(shell):
    """Replaces `tofu init`, which would download the provider."""
    [directory] = (INSTALLED.parent / "plugins" / PROVIDER).glob("*/*")
    overrides = f'"{PROVIDER}" = "{directory}"\n"hashicorp/aws" = "{directory}"'
    shell.save({"home/.tofurc": f"provider_installation {{\ndev_overrides {{\n{overrides}\n}}\n}}\n"})
    # With the default of 25 attempts, an internal error would show as a timeout, without its message.
    shell.variables |= {"TF_CLI_ARGS": "-no-color", "TF_INPUT": "0", "AWS_MAX_ATTEMPTS": "5"}
    shell.variables["GOGC"] = "400"  # Each start of the provider allocates its whole schema.


class Workspace:
    """A directory with Terraform files and their state."""

    def __init__(self, shell, name, files, **variables):
        self.shell = shell
        self.name = name
        self.variables = variables
        self.state_file = shell.directory / name / "terraform.tfstate"
        self.endpoints_file = "my-region/endpoints.json"
        install_provider(shell)
        files = {"provider.tf": Recipe(RECIPE).files["provider.tf"], **files}
        shell.save({f"{name}/{file}": content for file, content in files.items()})

    def tofu(self, arguments, *, status=0):
        """Runs a command. Only the provider block names the endpoint, so an endpoint that it lacks fails the test."""
        self.shell.save({f"{self.name}/terraform.tfvars.json": json.dumps(self.variables)})
        return self.shell.run(
            f'eval "$(keycluster env --endpoints {self.endpoints_file})"\n'
            "export TF_VAR_endpoint=$AWS_ENDPOINT_URL\n"
            "unset ${!AWS_ENDPOINT_URL@}\n"
            f"cd {self.name}\n"
            f"tofu {arguments}",
            status=status,
        )

    def apply(self):
        """Applies the configuration, and checks that the next plan is empty."""
        output = self.tofu("apply -auto-approve -parallelism=30")
        self.tofu("plan -detailed-exitcode")
        return output

    def destroy(self, options=""):
        output = self.tofu(f"destroy -auto-approve -parallelism=30 {options}")
        assert self.state() == {}
        return output

    def state(self, mode="managed"):
        """Returns the attributes of each resource or, with the mode `data`, each data source, by address."""
        content = json.loads(self.state_file.read_text())
        return {
            f"{resource['type']}.{resource['name']}{_index(instance)}": instance["attributes"]
            for resource in content["resources"]
            if resource["mode"] == mode
            for instance in resource["instances"]
        }

    def imported(self, ids):
        """Plans the import of resources, given as {address: import id}. Returns the attributes that were read."""
        blocks = "".join(f'import {{\n  to = {address}\n  id = "{id_}"\n}}\n' for address, id_ in ids.items())
        self.shell.save({f"{self.name}/imports.tf": blocks})
        self.tofu("plan -out=plan && tofu show -json plan > plan.json")
        changes = json.loads((self.shell.directory / self.name / "plan.json").read_text())["resource_changes"]
        return {change["address"]: change["change"]["before"] for change in changes if "importing" in change["change"]}


def _index(instance):
    return f"[{json.dumps(instance['index_key'])}]" if "index_key" in instance else ""
