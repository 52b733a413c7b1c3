"""Fills an account's trail with random calls, and keeps the facts by which a plain scan can search it."""

import gzip
import json
from collections import defaultdict
from contextlib import suppress

from keycluster import Credentials, errors
from tests.support.policy_region import allow, policy

ALIASES = ("alias/cards", "alias/orders")


class BusyAccount:
    """Users that get renamed, aliases that move, chains of sessions, denials, and a guest account."""

    def __init__(self, site, draw):
        self.site, self.draw, self.account, guest = site, draw, site.new_account(), site.new_account()
        self.id, self.admin = self.account.id, self.account.client
        shared = policy(allow("kms:*", self.id), allow("kms:*", guest.id))
        self.keys = [self.admin.create_key(policy=shared).key_metadata.arn for _ in range(4)]
        self.blobs = [self.admin.encrypt(key_id=key, plaintext=b"x").ciphertext_blob for key in self.keys]
        self.alias_keys = {alias: {key} for alias, key in zip(ALIASES, self.keys, strict=False)}
        for alias, (key,) in self.alias_keys.items():
            self.admin.create_alias(alias_name=alias, target_key_id=key)
        trust = policy({"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"AWS": self.id}})
        self.role = self.admin.iam.create_role(role_name="api", assume_role_policy_document=trust).role.arn
        self.admin.iam.put_role_policy(role_name="api", policy_name="p", policy_document=policy(allow("*")))
        rights = {"ann": [allow("*")], "bob": [allow(["kms:Decrypt", "sts:*"])], "eve": []}
        users = {name: self.account.user(name, *statements) for name, statements in rights.items()}
        self.clients = {one.access_key_id: site.client(one) for one in (*users.values(), guest.root)}
        self.names = {self.admin.iam.get_user(user_name=name).user.user_id: [name] for name in users}
        """All names of each user, by unique id."""
        self.children = defaultdict(list)
        self.guest = guest.id

    def step(self):
        access_key_id, client = self.draw.choice(list(self.clients.items()))
        steps = [self._decrypt] * 4 + [self._encrypt] * 3 + [self._start_session] * 2 + [self._change]
        with suppress(errors.AccessDeniedException, errors.NotFoundException):
            self.draw.choice(steps)(client, access_key_id)

    def _decrypt(self, client, _):
        client.decrypt(ciphertext_blob=self.draw.choice(self.blobs))

    def _encrypt(self, client, _):
        client.encrypt(key_id=self.draw.choice([*self.keys, *ALIASES]), plaintext=b"x")

    def _start_session(self, client, parent):
        if parent.startswith("AKIA") and self.draw.random() < 0.3:
            with suppress(errors.KmsError):
                self._add(parent, client.sts.get_session_token().credentials)
        else:
            name = f"s{len(self.clients)}"
            self._add(parent, client.sts.assume_role(role_arn=self.role, role_session_name=name).credentials)

    def _add(self, parent, session):
        self.children[parent].append(session.access_key_id)
        self.clients[session.access_key_id] = self.site.client(
            Credentials(session.access_key_id, session.secret_access_key)
        )

    def _change(self, *_):
        names = self.draw.choice(list(self.names.values()))
        if self.draw.random() < 0.5:
            self.admin.iam.update_user(user_name=names[-1], new_user_name=f"{names[0]}{len(names)}")
            names.append(f"{names[0]}{len(names)}")
        else:
            alias, key = self.draw.choice(ALIASES), self.draw.choice(self.keys[:3])
            self.admin.update_alias(alias_name=alias, target_key_id=key)
            self.alias_keys[alias].add(key)

    def family(self, access_key_id):
        return {access_key_id}.union(*map(self.family, self.children[access_key_id]))

    def records(self):
        files = (self.site.region.folder / "objects/AWSLogs" / self.id / "CloudTrail").rglob("*.json.gz")
        return [record for file in files for record in json.loads(gzip.decompress(file.read_bytes()))["Records"]]
