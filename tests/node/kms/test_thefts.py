"""The rules for the recovery from a theft (docs/internals/decisions/thefts.md), against real nodes."""

from collections import Counter
from functools import partial

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keycluster import errors
from keycluster.cluster.schema.thefts.records import PERMIT_S
from keycluster.cluster.state_machine.thefts import bulk_changes
from keycluster.node.kms.serving.handlers.thefts import items as items_module
from tests.support.identity_machine import trust_policy
from tests.support.key_material import import_material
from tests.support.node.kms.company import company_in, is_accepted
from tests.support.node.kms.linked_regions import WEST, linked_regions, operator_of, replicated
from tests.support.node.kms.region_in_process import ACCOUNT
from tests.support.policy_region import allow, policy

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def items(list_page, **filters):
    found, marker = [], None
    while True:
        page = await list_page(marker=marker, **filters)
        found += page.items
        if (marker := page.next_marker) is None:
            return found


async def open_kinds(operator, **filters):
    return Counter(one.kind for one in await items(operator.list_theft_items, **filters) if one.status == "open")


async def declare(operator):
    await operator.declare_theft()
    while "region-keys" in await open_kinds(operator, kinds=["region-keys"]):  # noqa: ASYNC110
        await trio.sleep(0.2)


async def lock_out(company):
    """Gives `company.safe` a new key, and locks everybody else out with it."""
    await trio.sleep(1)
    create = partial(company.safe.create_access_key, account=ACCOUNT, operator=True)
    has_quorum = (await company.safe.describe_custody()).threshold
    company.safe = await company.client(await (company.approved(create) if has_quorum else create()))
    assert (await company.safe.lock_out()).is_final
    for item in await items(company.safe.list_theft_items, kinds=["access-key"]):
        await company.safe.deactivate_access_key(access_key_id=item.subject)


async def contain(operator):
    await operator.contain_theft(review=(await operator.describe_theft()).theft.review)


async def recover(company):
    """Contains a theft, and returns a new client for each account's root."""
    await declare(company.safe)
    await lock_out(company)
    await contain(company.safe)
    await company.safe.permit_bulk_change(change="replace-roots")
    accounts = [one.account for one in await items(company.safe.list_theft_items, kinds=["root"])]
    return {one: await company.client(await company.safe.replace_root_key(account=one)) for one in accounts}


async def tenant(company, name="shop"):
    made = await company.safe.create_account(name=name)
    return made.account, await company.client(made)


async def new_key(root, **options):
    return (await root.create_key(**options)).key_metadata.key_id


async def test_t1_exposure_ends_at_the_containment_and_a_new_theft_begins_again(tmp_path):
    async with company_in(tmp_path) as company:
        account, root = await tenant(company)
        old = await new_key(root)
        assert not (await company.safe.list_theft_items()).declared
        await declare(company.safe)
        between = await new_key(root)
        await root.rotate_key_on_demand(key_id=old)
        root = (await recover(company))[account]
        later = await new_key(root)
        listed = await items(company.safe.list_theft_items, kinds=["rotation"])
        assert {one.subject for one in listed} == {old, between}
        await root.rotate_key_on_demand(key_id=between)
        await company.safe.accept_theft_items(kinds=["trail-review"])
        await contain(company.safe)
        assert await open_kinds(company.safe) == {"rotation": 1, "material": 2}
        await company.safe.declare_theft()
        assert later in {one.subject for one in await items(company.safe.list_theft_items, kinds=["rotation"])}
        assert (await open_kinds(company.safe)).keys() >= {"lock-out", "access-key", "custody-review", "trail-review"}


async def test_t2_a_lock_out_ends_every_credential_at_every_node_before_any_is_deactivated(tmp_path):
    async with company_in(tmp_path, nodes=3) as company:
        made = await company.safe.create_account(name="shop")
        root = await company.client(made)
        await root.iam.create_user(user_name="app")
        await root.iam.create_role(role_name="job", assume_role_policy_document=trust_policy({"AWS": made.account}))
        await company.bind("daily")
        await declare(company.safe)
        dormant = (await root.iam.create_access_key(user_name="app")).access_key
        await root.iam.update_access_key(user_name="app", access_key_id=dormant.access_key_id, status="Inactive")
        role = f"arn:aws:iam::{made.account}:role/job"
        await root.iam.put_user_policy(user_name="app", policy_name="all", policy_document=policy(allow("sts:*")))
        user = (await root.iam.create_access_key(user_name="app")).access_key
        stolen = [
            made,
            user,
            (await (await company.client(user)).sts.assume_role(role_arn=role, role_session_name="thief")).credentials,
            (await root.sts.get_session_token()).credentials,
            await company.start(),
            await company.safe.create_scoped_access_key(account=ACCOUNT, scope="backup"),
        ]
        clients = [company.safe, *[await company.client(one, node) for one in stolen for node in ("n0", "n1", "n2")]]
        for client in clients:
            assert await is_accepted(client)
        await company.safe.issue_join_token(role="learner", az="a")
        await trio.sleep(1)
        safe = await company.client(await company.safe.create_access_key(account=ACCOUNT, operator=True))
        await safe.lock_out()
        assert not any([await is_accepted(client) for client in clients])
        for one in stolen:
            with pytest.raises(errors.UnrecognizedClientException):
                await company.client(one, "n2")
        assert not (await safe.list_join_tokens()).tokens
        assert sum(one.active for one in (await safe.list_access_keys()).access_keys) == 1
        assert await open_kinds(safe, account=made.account) == {"access-key": 3}

        root = await company.client(await safe.create_access_key(account=made.account))
        await root.iam.update_access_key(user_name="app", access_key_id=dormant.access_key_id, status="Active")
        with pytest.raises(errors.UnrecognizedClientException):
            await company.client(dormant)
        session = await root.sts.get_session_token()
        assert await is_accepted(await company.client(session.credentials))


async def test_t4_t5_who_may_lock_out_and_how_they_return(tmp_path):
    async with company_in(tmp_path) as company:
        await company.bind("custody")
        with pytest.raises(errors.ConflictException, match="No theft is declared"):
            await company.safe.lock_out()
        daily = await company.client(await company.safe.create_scoped_access_key(account=ACCOUNT, scope="daily"))
        await declare(daily)
        person = await company.sign_on()
        for caller in (daily, person):
            for call in (caller.lock_out, partial(caller.accept_theft_items, kinds=["lock-out"])):
                with pytest.raises(errors.AccessDeniedException):
                    await call()
        with pytest.raises(errors.ConflictException, match="exposed too"):
            await company.safe.lock_out()
        await company.set_quorum()
        captured = company.token()
        await trio.sleep(2)
        assert (await person.lock_out()).is_final
        assert not await is_accepted(person)
        with pytest.raises(errors.ExpiredTokenException, match="before the region's lock-out"):
            await company.anonymous.start_operator_session(web_identity_token=captured)
        company.safe = await company.sign_on()
        made = await company.approved(partial(company.safe.create_access_key, account=ACCOUNT, operator=True))
        assert await is_accepted(await company.client(made))


async def test_t6_nothing_is_rotated_while_the_thief_could_obtain_it(tmp_path):
    async with company_in(tmp_path) as company:
        account, root = await tenant(company)
        key = await new_key(root)
        offer = partial(company.safe.offer_region_link, peer_region="far", accounts=[account])
        await offer()
        await company.safe.declare_theft()
        with pytest.raises(errors.ConflictException, match=r"domain key and the CAs.*lock-out.*link to far"):
            await contain(company.safe)
        await declare(company.safe)
        await company.safe.remove_region_link(peer_region="far")
        await offer()  # The thief may have made this one.
        await lock_out(company)
        await company.safe.accept_theft_items(kinds=["link", "custody-review"])
        with pytest.raises(errors.ConflictException, match="link to far"):
            await contain(company.safe)
        await company.safe.remove_region_link(peer_region="far")
        review = (await company.safe.describe_theft()).theft.review
        await company.safe.offer_region_link(peer_region="far", accounts=[account])
        with pytest.raises(errors.ConflictException, match="review them again"):
            await company.safe.contain_theft(review=review)
        with pytest.raises(errors.ConflictException, match="isn't contained"):
            await company.safe.rotate_exposed_key(key_id=key)
        await contain(company.safe)
        assert not (await company.safe.rotate_exposed_key(key_id=key)).is_waiting


async def test_t7_every_key_that_can_be_rotated_is_rotated_once(tmp_path):
    async with company_in(tmp_path) as company:
        (account, root), (stopped, other) = await tenant(company), await tenant(company, "stopped")
        disabled, doomed, spent, shared = [await new_key(root, multi_region=number == 3) for number in range(4)]
        await root.disable_key(key_id=disabled)
        await root.schedule_key_deletion(key_id=doomed)
        with pytest.raises(errors.LimitExceededException):  # noqa: PT012
            while True:
                await root.rotate_key_on_demand(key_id=spent)
        service = await company.safe.register_service(name="objects")
        await root.iam.create_service_linked_role(aws_service_name=service.principal)
        pair = await new_key(root, key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY")
        await new_key(root, origin="EXTERNAL")
        await new_key(other)
        await company.safe.suspend_account(account=stopped)
        await company.safe.set_account_quota(account=account, bytes_max=1)
        root = (await recover(company))[account]
        daily = await company.client(await company.safe.create_scoped_access_key(account=ACCOUNT, scope="daily"))
        keys = [one.subject for one in await items(daily.list_theft_items, kinds=["rotation"])]
        assert len(keys) == 6
        for key in keys:
            await daily.rotate_exposed_key(key_id=key)
        for key in (*keys, pair):
            with pytest.raises(errors.ConflictException):
                await daily.rotate_exposed_key(key_id=key)
        left = await open_kinds(daily)
        assert (left["rotation"], left["replacement"]) == (0, 1)
        assert (await root.describe_key(key_id=disabled)).key_metadata.key_state == "Disabled"
        assert len((await root.list_key_rotations(key_id=shared)).rotations) == 1
        await root.disable_key(key_id=pair)
        left = await open_kinds(daily)
        assert (left["replacement"], left["public-key"]) == (0, 1)  # A trust anchor may still trust it.


async def test_an_imported_key_pair_stays_listed_without_its_material(tmp_path):
    async with company_in(tmp_path) as company:
        key = await new_key(company.safe, key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY", origin="EXTERNAL")
        private = ec.derive_private_key(7, ec.SECP256R1())
        await import_material(
            company.safe, key, private.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
        )
        await declare(company.safe)
        await company.safe.delete_imported_key_material(key_id=key)
        assert (await open_kinds(company.safe))["public-key"] == 1


async def test_a_key_with_a_replica_stays_listed_although_it_is_disabled_here(tmp_path):
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key = await replicated(east, west)
        await east.declare_theft()
        await east.disable_key(key_id=key)
        (item,) = await items(east.list_theft_items, kinds=["replica"])
        assert (item.subject, item.status, item.replica_regions) == (key, "open", (WEST,))


async def test_t8_one_approval_replaces_the_keys_of_the_roots_that_had_one(tmp_path, monkeypatch):
    async with company_in(tmp_path) as company:
        (first, _), (second, _) = await tenant(company), await tenant(company, "second")
        keyless = await company.safe.create_account(name="keyless")
        await company.safe.deactivate_access_key(access_key_id=keyless.access_key_id)
        await company.set_quorum()
        await declare(company.safe)
        await lock_out(company)
        safe = company.safe
        assert {one.account for one in await items(safe.list_theft_items, kinds=["root"])} == {first, second}
        with pytest.raises(errors.AccessDeniedException, match="permit"):
            await safe.replace_root_key(account=first)
        permit = partial(safe.permit_bulk_change, change="replace-roots", accounts=[first, keyless.account])
        await company.approved(permit)
        for changed in ({"account": second}, {"account": first, "claim": b"another process's claim"}):
            with pytest.raises(errors.AccessDeniedException, match="permit"):
                await safe.replace_root_key(**changed)
        with monkeypatch.context() as patch, pytest.raises(errors.AccessDeniedException, match="permit"):  # noqa: PT012
            patch.setattr(bulk_changes, "PERMIT_S", PERMIT_S // 1_800)
            await trio.sleep(3)
            await safe.replace_root_key(account=first)
        made = await safe.replace_root_key(account=first)
        assert await is_accepted(await company.client(made))
        await safe.deactivate_access_key(access_key_id=made.access_key_id)
        for account in (first, keyless.account):
            with pytest.raises(errors.ConflictException):
                await safe.replace_root_key(account=account)


async def test_t8_the_operator_disables_exposed_material_and_either_can_undo_it(tmp_path):
    async with company_in(tmp_path) as company:
        account, root = await tenant(company)
        key = await new_key(root)
        await root.rotate_key_on_demand(key_id=key)
        blob = (await root.encrypt(key_id=key, plaintext=b"old")).ciphertext_blob
        root, safe = (await recover(company))[account], company.safe
        await safe.rotate_exposed_key(key_id=key)
        unused, used = await items(root.list_own_theft_items)
        assert (unused.is_recently_used, used.is_recently_used, bool(used.last_used)) == (False, True, True)
        await root.disable_key_material(key_id=key, key_material_id=unused.key_material_id)
        for change in ("replace-roots", "enable-material"):
            await safe.permit_bulk_change(change=change, includes_recently_used=True)
            with pytest.raises(errors.AccessDeniedException, match="permit"):
                await safe.disable_exposed_material(key_id=key)
        await safe.permit_bulk_change(change="disable-material")
        with pytest.raises(errors.ConflictException, match="used lately"):
            await safe.disable_exposed_material(key_id=key)
        await safe.permit_bulk_change(change="disable-material", includes_recently_used=True)
        assert (await safe.disable_exposed_material(key_id=key)).key_material_ids == (used.key_material_id,)
        assert not await items(root.list_own_theft_items)
        with pytest.raises(errors.KMSInvalidStateException, match=used.key_material_id):
            await root.decrypt(ciphertext_blob=blob)
        await root.enable_key_material(key_id=key, key_material_id=used.key_material_id)
        assert await open_kinds(safe, account=account) == {"material": 1}
        await safe.disable_exposed_material(key_id=key)
        await safe.permit_bulk_change(change="enable-material")
        assert (await safe.enable_exposed_material(key_id=key)).key_material_ids == (used.key_material_id,)
        assert (await root.decrypt(ciphertext_blob=blob)).plaintext == b"old"
        statuses = [one.status for one in await items(root.list_own_theft_items, includes_done=True)]
        assert statuses == ["done", "open"]


async def test_the_list_is_whole_in_any_page_size_and_an_owner_sees_only_its_own(tmp_path, monkeypatch):
    async with company_in(tmp_path) as company:
        tenants = dict([await tenant(company, name) for name in ("first", "second", "third")])
        for root in tenants.values():
            for number in range(3):
                await new_key(root)
                await root.iam.create_user(user_name=f"app{number}")
                user = (await root.iam.create_access_key(user_name=f"app{number}")).access_key
        await root.iam.put_user_policy(user_name="app2", policy_name="all", policy_document=policy(allow("kms:*")))
        await declare(company.safe)
        whole = await items(company.safe.list_theft_items)
        assert Counter(one.kind for one in whole if one.account) == {"rotation": 9, "access-key": 12}
        monkeypatch.setattr(items_module, "PAGE_STEPS", 1)
        for rows in (1, 2, 3):
            monkeypatch.setattr(items_module, "STEP_ROWS", rows)
            assert await items(company.safe.list_theft_items) == whole
            for account, root in tenants.items():
                assert await items(root.list_own_theft_items) == [one for one in whole if one.account == account]
        for marker in (b"\x03" + b"9" * 12, b"\x030", b"\x00\xff"):
            with pytest.raises(errors.InvalidMarkerException):
                await root.list_own_theft_items(marker=marker)
        with pytest.raises(errors.AccessDeniedException):
            await (await company.client(user)).list_own_theft_items()
        with pytest.raises(errors.NotFoundException):
            await company.safe.list_theft_items(account="9" * 12)
        first, second, _ = tenants
        key = next(one.subject for one in whole if (one.kind, one.account) == ("rotation", second))
        await lock_out(company)
        await company.safe.accept_theft_items(kinds=["rotation"], subjects=[first, key])
        assert (await open_kinds(company.safe))["rotation"] == 5
