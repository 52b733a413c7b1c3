"""The labels and ids under which a user sees the keys that are shared with it.

Programs select a key by label or id, or take the first that they find. Anybody can share a key, so a share must not
affect either choice:

- A shared key shows its label only if no object of the recipient, and no earlier share from another user, has it.
  Otherwise its name takes the label's place. The same goes for the id.
- A share records the label and id that it got. Later changes by the owner don't reach the recipient.
- A certificate gets its key's id, and its key's label unless the share has recorded its own.
- Shared objects are listed after the recipient's own, the oldest share first.

A share from release 0.3.0 has no recorded names. It counts from the last change to the object's attributes, so that
relabelling gains no precedence.
"""

from collections import defaultdict
from typing import Final, NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_attributes import Chosen, read_extra
from keycluster.cluster.wire.hsm_facts import ObjectFact, SharedNames
from keycluster.cluster.wire.pkcs11 import CKA
from keycluster.node.hsm.state.objects import Account, ApplicationObjects, owner_of

OTHER_LABELS_MAX: Final = 8
"""The labels that a share records for the key's public key and certificates."""
HANDLE_BYTES: Final = 7
"""The PKCS #11 library derives an object's handle from the end of its name."""

Selector = tuple[int, bytes]
"""CKA_LABEL or CKA_ID, with a value as `_selector` normalises it."""


class SharedObject(NamedTuple):
    key: bytes
    """The name of the shared key: this object, or the one that this certificate belongs to."""
    attributes: Attributes
    """As the recipient sees them."""


class _Offer(NamedTuple):
    """An object that comes with a share. Offers sort by precedence."""

    since: int
    is_certificate: bool
    name: bytes
    key: bytes
    content: ObjectFact
    attributes: Attributes
    names: SharedNames | None


class SharedViews:
    """Caches each account's `shared_view` until any object changes."""

    def __init__(self, objects: ApplicationObjects) -> None:
        self._objects = objects
        self._revision = objects.revision
        self._views: dict[Account, dict[bytes, SharedObject]] = {}

    def of(self, recipient: Account) -> dict[bytes, SharedObject]:
        if self._revision != self._objects.revision:
            self._revision, self._views = self._objects.revision, {}
        if recipient not in self._views:
            self._views[recipient] = shared_view(self._objects, recipient)
        return self._views[recipient]


def shared_view(objects: ApplicationObjects, recipient: Account) -> dict[bytes, SharedObject]:
    """Returns the keys that are shared with an account and their certificates, by name, in the order of listing."""
    offers = sorted(_offers(objects, recipient), key=lambda offer: offer[:3])
    if not offers:
        return {}
    claims = _Claims(objects, recipient)
    for offer in offers:
        claims.reserve_name(offer)
    handles = {name[-HANDLE_BYTES:] for name in objects.owned[recipient]}
    view: dict[bytes, SharedObject] = {}
    for offer in offers:
        if offer.name[-HANDLE_BYTES:] in handles or (offer.is_certificate and offer.key not in view):
            continue
        handles.add(offer.name[-HANDLE_BYTES:])
        key = objects.by_name[offer.key].content
        assert key is not None
        shown_key = view[offer.key].attributes if offer.is_certificate else None
        view[offer.name] = SharedObject(offer.key, _shown(offer, shown_key, claims, key))
    return view


def names_for_share(objects: ApplicationObjects, recipient: Account, name: bytes, *, now: int) -> SharedNames:
    """Returns the names to record in a share: those of the key's that select nothing else for the recipient."""
    stored = objects.by_name[name]
    content, attributes = stored.content, stored.attributes
    assert content is not None
    assert attributes is not None
    claims, held, taken = _Claims(objects, recipient), set[Selector](), set[Selector]()
    for shared in shared_view(objects, recipient).values():
        (held if shared.key == name else taken).update(_selectors(shared.attributes))

    def is_free(attribute: int, value: bytes) -> bool:
        selector = _selector(attribute, value)
        return selector in held or not (selector in taken or claims.is_own(selector, content))

    label = attributes.label if is_free(CKA.LABEL, attributes.label.encode()) else name.hex()
    id_ = attributes.id if is_free(CKA.ID, attributes.id) else name
    certificates = _certificates(objects, owner_of(content))[attributes.id]
    beside = {each for _, _, certificate in certificates for each in _selectors(certificate)} | _selectors(attributes)
    others = sorted(value for kind, value in beside if kind == CKA.LABEL and is_free(kind, value))
    own_label = _selector(CKA.LABEL, label.encode())
    names = SharedNames(now, label, id_, tuple(each for each in others if each != own_label[1])[:OTHER_LABELS_MAX])
    if {own_label, (CKA.ID, id_), *((CKA.LABEL, each) for each in names.other_labels)} <= held:
        return replace(names, since=_since(objects, name, recipient))
    return names


class _Claims:
    """The labels and ids that are in use for one recipient."""

    def __init__(self, objects: ApplicationObjects, recipient: Account) -> None:
        self._own: defaultdict[Selector, list[bytes]] = defaultdict(list)
        """The public keys and certificates of the recipient's objects that each selector finds."""
        self._sharers: dict[Selector, Account] = {}
        for name in objects.owned[recipient]:
            stored = objects.by_name[name]
            if stored.content is not None and stored.attributes is not None:
                for selector in _selectors(stored.attributes):
                    self._own[selector].append(stored.content.public)

    def is_own(self, selector: Selector, key: ObjectFact) -> bool:
        """The recipient's certificate for the shared key itself doesn't count: it must have that key's id."""
        return not all(key.public and key.public in each for each in self._own.get(selector, ()))

    def reserve_name(self, offer: _Offer) -> None:
        for selector in ((CKA.LABEL, offer.key.hex().encode()), (CKA.ID, offer.key)):
            self._sharers[selector] = owner_of(offer.content)

    def claim(self, attribute: int, value: bytes, key: ObjectFact) -> bool:
        """Returns whether a shared key, or its certificate, may show this value."""
        selector = _selector(attribute, value)
        return not self.is_own(selector, key) and self._sharers.setdefault(selector, owner_of(key)) == owner_of(key)


def _shown(offer: _Offer, shown_key: Attributes | None, claims: _Claims, key: ObjectFact) -> Attributes:
    """`shown_key` is given for a certificate."""
    names, stored = offer.names, offer.attributes

    def may_show(label: object) -> bool:
        if not isinstance(label, bytes):
            return False
        is_recorded = names is None or _selector(CKA.LABEL, label)[1] in names.other_labels
        return is_recorded and claims.claim(CKA.LABEL, label, key)

    if shown_key is not None:
        label, id_ = stored.label if may_show(stored.label.encode()) else shown_key.label, shown_key.id
    else:
        label, id_ = (stored.label, stored.id) if names is None else (names.label, names.id)
        label = label if claims.claim(CKA.LABEL, label.encode(), key) else offer.name.hex()
        id_ = id_ if claims.claim(CKA.ID, id_, key) else offer.name
    # The library prefers a label or id in `extra` to the stored one.
    extra = read_extra(stored)
    public_key = extra.public_key and _without_names(extra.public_key)
    if shown_key is None and extra.public_key and public_key is not None and may_show(extra.public_key.get(CKA.LABEL)):
        public_key[int(CKA.LABEL)] = extra.public_key[CKA.LABEL]
    cleaned = replace(extra, attributes=_without_names(extra.attributes), public_key=public_key)
    return Attributes(label, id_, stored.extra if cleaned == extra else msgpack.encode(cleaned))


def _offers(objects: ApplicationObjects, recipient: Account) -> list[_Offer]:
    keys = []
    for name in objects.shared[recipient.name]:
        stored = objects.by_name[name]
        if stored.content and stored.attributes and stored.is_shared_with(recipient):
            since, names = _since(objects, name, recipient), stored.shares[recipient.name].names
            keys.append(_Offer(since, False, name, name, stored.content, stored.attributes, names))
    offers = keys.copy()
    certificates = {owner: _certificates(objects, owner) for owner in {owner_of(key.content) for key in keys}}
    for key in sorted(keys, key=lambda offer: offer[:3]):
        for name, content, attributes in certificates[owner_of(key.content)].pop(key.attributes.id, ()):
            since = key.since if key.names else max(key.since, objects.attributes_version(name))
            offers.append(_Offer(since, True, name, key.name, content, attributes, key.names))
    return offers


def _since(objects: ApplicationObjects, name: bytes, recipient: Account) -> int:
    names = objects.by_name[name].shares[recipient.name].names
    return names.since if names else max(objects.share_version(name, recipient.name), objects.attributes_version(name))


def _certificates(
    objects: ApplicationObjects, owner: Account
) -> defaultdict[bytes, list[tuple[bytes, ObjectFact, Attributes]]]:
    """Returns an account's certificates by id. One without an id belongs to no key."""
    found = defaultdict(list)
    for name in objects.owned[owner]:
        content, attributes = objects.by_name[name].content, objects.by_name[name].attributes
        if content and attributes and attributes.id and content.is_certificate:
            found[attributes.id].append((name, content, attributes))
    return found


def _selectors(attributes: Attributes) -> set[Selector]:
    extra = read_extra(attributes)
    chosen = [*extra.attributes.items(), *(extra.public_key or {}).items()]
    more = {(kind, value) for kind, value in chosen if kind in (CKA.LABEL, CKA.ID) and isinstance(value, bytes)}
    return {_selector(*each) for each in ((CKA.LABEL, attributes.label.encode()), (CKA.ID, attributes.id), *more)}


def _selector(attribute: int, value: bytes) -> Selector:
    """A program in C ends a label at its first NUL, and some strip trailing spaces."""
    return attribute, value.partition(b"\0")[0].rstrip(b" ") if attribute == CKA.LABEL else value


def _without_names(chosen: Chosen) -> Chosen:
    return {attribute: value for attribute, value in chosen.items() if attribute not in (CKA.LABEL, CKA.ID)}
