"""A node compiles large policies in a thread, and still serves the request that needs them."""

import threading

import pytest

from keycluster.cluster.authorisation import stored_policies
from keycluster.cluster.authorisation.analysis import pages
from keycluster.cluster.authorisation.analysis.bounds import PrincipalAnalysis
from keycluster.cluster.authorisation.denials import HiddenKeyDenied
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.wire.access import GetKeyAccessRequest
from keycluster.cluster.wire.operations import EncryptRequest, ReEncryptRequest
from tests.support.context_on_memory import OTHER_ACCOUNT
from tests.support.expensive_requests import document, largest
from tests.support.node.kms.audit.audited_node import OWNER, audited_node
from tests.support.policy_region import ROOT, PolicyRegion, allow

pytestmark = pytest.mark.slow


def test_no_large_policy_is_compiled_on_the_event_loop(tmp_path, monkeypatch):
    async def current_thread():
        return threading.get_ident()

    def noting(*given, **named):
        threads.append(threading.get_ident())
        return compile_policy(*given, **named)

    compile_policy, threads, statements = stored_policies.compile_policy, [], largest("statements")
    with audited_node(tmp_path) as node:
        root = node.root(OWNER)
        key = node.ask(root, "CreateKey", Policy=document(statements, {"AWS": OWNER}))["KeyMetadata"]["Arn"]
        node.ask(root, "iam:CreateUser", UserName="ann")
        node.ask(root, "iam:PutUserPolicy", UserName="ann", PolicyName="p", PolicyDocument=document(statements))
        ann = node.caller(node.ask(root, "iam:CreateAccessKey", UserName="ann")["AccessKey"]["AccessKeyId"])
        stored_policies.CACHE.clear()
        monkeypatch.setattr(stored_policies, "compile_policy", noting)
        assert node.ask(ann, "Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
        assert threads
        assert node.run(current_thread) not in threads


def test_a_stranger_is_denied_without_waiting_for_a_thread():
    region = PolicyRegion()
    stranger = region.user("stranger", account=OTHER_ACCOUNT)
    key = region.key(policy=document(largest("statements"), "*", "cold"))
    stored_policies.CACHE.clear()
    with pytest.raises(stored_policies.NotCompiledYet):
        region.context.resolve(key, region.root, action="kms:Encrypt")
    with pytest.raises(HiddenKeyDenied):
        region.context.resolve(key, stranger, action="kms:Encrypt")


def test_a_report_analyses_each_principal_once_however_many_need_the_thread(monkeypatch):
    def noting(analysis, loaded, subject):
        analysed.append(loaded.candidate.arn)
        return PrincipalAnalysis(analysis, loaded, subject)

    region, analysed, listed, marker = PolicyRegion(), [], [], None
    users = [region.user(f"u{n}", allow("kms:*"), allow(f"s3:{n}" + "a*" * 400)).principal for n in range(8)]
    key = region.key()
    stored_policies.CACHE.clear()
    monkeypatch.setattr(pages, "PrincipalAnalysis", noting)
    while marker or not listed:
        page = region.ask(GetKeyAccessRequest(key_id=key, action_names=("kms:Encrypt",), marker=marker))
        listed, marker = listed + [one.principal for one in page.principals], page.next_marker
    assert analysed == listed == [ROOT, *users]


def test_re_encrypt_decides_once_for_each_cold_key(monkeypatch):
    def noting(subject, question, *others):
        decided.append(question.action)
        return decide(subject, question, *others)

    region, decided, decide = PolicyRegion(), [], Subject.decide
    source, destination = (region.key(policy=document(largest("conditions"), "*", label)) for label in "ab")
    blob = region.ask(EncryptRequest(key_id=source, plaintext=b"x")).ciphertext_blob
    stored_policies.CACHE.clear()
    monkeypatch.setattr(Subject, "decide", noting)
    region.ask(ReEncryptRequest(ciphertext_blob=blob, destination_key_id=destination))
    assert decided == ["kms:ReEncryptFrom", "kms:ReEncryptTo"]
