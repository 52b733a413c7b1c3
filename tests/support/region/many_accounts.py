"""Work in many accounts of a real region."""

from dataclasses import replace

import trio

from keycluster import Credentials, KeyClient
from tests.support.identity_machine import trust_policy


def for_all(endpoints_of, subjects, work):
    """Calls `work` with a client and each subject, a few at a time. Returns the results by subject."""
    results, left = {}, iter(subjects)

    async def worker():
        for subject in left:
            async with KeyClient(endpoints_of(subject), timeout=60) as client:
                results[subject] = await work(client, subject)

    async def run():
        async with trio.open_nursery() as nursery:
            for _ in range(16):
                nursery.start_soon(worker)

    trio.run(run)
    return results


async def fill_second_company(endpoints, accounts=1_000, keys=20):
    """Each customer grants each of its keys to the platform's role. Returns the ARNs of that role and of the keys."""
    async with KeyClient(endpoints, timeout=120) as operator:
        trust = trust_policy({"AWS": (await operator.sts.get_caller_identity()).account})
        role = (await operator.iam.create_role(role_name="platform", assume_role_policy_document=trust)).role.arn
        numbers, arns = iter(range(accounts)), []

        async def add_key(customer):
            arns.append(arn := (await customer.create_key()).key_metadata.arn)
            await customer.create_grant(key_id=arn, grantee_principal=role, operations=["Encrypt", "Decrypt"])

        async def onboard():
            for number in numbers:
                new = await operator.create_account(name=f"customer-{number}")
                root = replace(endpoints, credentials=Credentials(new.access_key_id, new.secret_access_key))
                async with KeyClient(root, timeout=120) as customer, trio.open_nursery() as adding:
                    for _ in range(keys):
                        adding.start_soon(add_key, customer)

        async with trio.open_nursery() as onboarding:
            for _ in range(8):
                onboarding.start_soon(onboard)
    return role, arns
