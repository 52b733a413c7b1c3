"""`keycluster iam issuer …`: manages OIDC identity providers. These commands need an operator access key."""

import argparse
from typing import TYPE_CHECKING, Final

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import Output, when
from keycluster.cli.common.text_files import read_text_file

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.admin import Issuer

AUDIENCE: Final = "sts.amazonaws.com"
"""The default audience, which the AWS SDKs and the EKS pod identity webhook use."""
KEYS_BYTES_MAX: Final = 131_072
ISSUERS_PER_PAGE: Final = 1_000


def register(options: argparse.Namespace, output: Output) -> None:
    # UTF-16 doubles the size.
    keys = read_text_file(options.keys, "an issuer's public keys", bytes_max=2 * KEYS_BYTES_MAX).encode()
    answer = with_client(
        options,
        lambda client: client.register_issuer(url=options.url, audiences=options.audience or [AUDIENCE], keys=keys),
    )
    ids = ", ".join(key_id or "one without an id" for key_id in answer.key_ids)
    output.result(answer, lines=[f"registered {answer.url} for {', '.join(answer.audiences)}, with these keys: {ids}"])


def list_issuers(options: argparse.Namespace, output: Output) -> None:
    async def act(client: "KeyClient") -> "list[Issuer]":
        issuers: list[Issuer] = []
        marker, more = None, True
        while more:
            page = await client.list_issuers(limit=ISSUERS_PER_PAGE, marker=marker)
            issuers += page.issuers
            marker, more = page.next_marker, page.next_marker is not None
        return issuers

    issuers = with_client(options, act)
    rows = [
        [issuer.url, ", ".join(issuer.audiences), str(len(issuer.key_ids)), when(issuer.registered)]
        for issuer in issuers
    ]
    output.table(["ISSUER", "AUDIENCES", "KEYS", "REGISTERED"], rows, value={"Issuers": issuers})


def deregister(options: argparse.Namespace, output: Output) -> None:
    with_client(options, lambda client: client.deregister_issuer(url=options.url))
    output.result({"Url": options.url}, lines=[f"deregistered {options.url}: its tokens are rejected"])
