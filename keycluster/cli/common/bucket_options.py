"""The service's environment file, which has the address and credentials of its buckets."""

import argparse
import os
import re
from collections.abc import Iterator, Mapping
from typing import Final

from keycluster.cli.common.environment_file import read_environment_file
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.questions import Dialogue
from keycluster.cluster.environment import BUCKET_VARIABLES, CA_PATHS, ROUTE, bucket_variables
from keycluster.node.common.system.variables import CREDENTIALS, SESSION_TOKEN, overridden

_HEAD: Final = """\
# The environment of keycluster.service. It has secrets.
# The node reloads the bucket's credentials and address. After other changes, restart it.
"""


def with_options(variables: Mapping[str, str], options: argparse.Namespace) -> dict[str, str]:
    """Returns the variables, overridden by --env-file and then by --s3-url. Raises CommandFailed."""
    if "env_file_variables" in vars(options):  # The command has read the file before it gave up root.
        given = dict(options.env_file_variables)
    else:
        given = {} if options.env_file is None else read_environment_file(options.env_file)
    if options.s3_url:
        given["AWS_ENDPOINT_URL_S3"] = options.s3_url
    return _overridden(variables, given)


def contradictions(stored: Mapping[str, str], options: argparse.Namespace) -> Iterator[str]:
    """Yields the options that ask for other variables than the environment file has."""
    if options.s3_url and options.s3_url != bucket_variables(stored).get("AWS_ENDPOINT_URL_S3"):
        yield "--s3-url"
    if options.env_file is not None:
        wanted = with_options(stored, options)
        if any(wanted[name] != stored.get(name) for name in read_environment_file(options.env_file)):
            yield "--env-file"


def resume_variables(stored: Mapping[str, str], options: argparse.Namespace, dialogue: Dialogue) -> dict[str, str]:
    """Returns the variables for an existing configuration. Only options change them: a shell may have other keys."""
    variables = with_options(stored, options)
    if options.env_file is None and any(os.environ.get(name) not in (None, stored.get(name)) for name in CREDENTIALS):
        dialogue.warn("the stored credentials are used, and not this shell's: --env-file replaces them")
    return variables


def collect_variables(
    stored: Mapping[str, str],
    options: argparse.Namespace,
    dialogue: Dialogue,
    *,
    region: Mapping[str, str],
    alternative: str = ". With --no-bucket the node needs none",
) -> dict[str, str]:
    """Returns a new node's variables: the stored ones, overridden by a member's, this process's, and the options."""
    variables = {**stored, **{name: value for name, value in region.items() if name in BUCKET_VARIABLES}}
    own = {name: os.environ[name] for name in (*CREDENTIALS, SESSION_TOKEN, *ROUTE) if os.environ.get(name)}
    variables = with_options(_overridden(variables, own | bucket_variables(os.environ)), options)
    key_id, secret = CREDENTIALS
    if key_id not in variables or secret not in variables:
        if not dialogue.can_ask:
            hint = f"set {key_id} and {secret}, or give them in --env-file FILE{alternative}"
            raise CommandFailed("the bucket's credentials are needed", hint=hint, status=2)
        variables[key_id] = dialogue.ask("The bucket's access key id", option=key_id, default=variables.get(key_id))
        typed = {key_id: variables[key_id], secret: dialogue.ask_secret("Its secret access key")}
        variables = _overridden(variables, typed)
    if SESSION_TOKEN in variables:
        dialogue.warn("the bucket's credentials are temporary, so replace them in the environment file in time")
    return variables


def _overridden(variables: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    if unfit := [name for name, value in given.items() if not value.isprintable()]:
        raise CommandFailed(f"{unfit[0]} has a line break or a control character")
    merged = dict(variables)
    if any(name in given and given[name] != variables.get(name) for name in CREDENTIALS):
        merged.pop(SESSION_TOKEN, None)  # It is valid only with the previous key.
    merged = overridden(merged, {**given, **bucket_variables(given)})
    for name in filter(given.get, CA_PATHS):
        merged[name] = os.path.abspath(given[name])
    return merged


def environment_text(variables: Mapping[str, str], *, head: str = _HEAD) -> str:
    """Formats variables so that both systemd and a shell read them unchanged."""
    escaped = {name: re.sub(r'([\\"$`])', r"\\\1", value) for name, value in variables.items()}
    return head + "".join(f'{name}="{value}"\n' for name, value in escaped.items())
