"""Chooses the PKCS #11 labels and ids that a user (the recipient) sees on keys that other users have shared.

Programs select a key by label or id, or take the first key that they find. Any user can share a key, so sharing must
not change which key the recipient's programs select. These rules ensure that, and apply to ids as well as labels:

- A search returns the recipient's own objects first, and then shared objects in the order in which they were shared.
- If the recipient already sees a newly shared key's label on another object, the key gets a unique substitute label.
- If the recipient later gives that label to an object of its own, the shared key also gets a substitute, permanently.
- The key's owner can't change or hide the label that the recipient sees, except by deleting or unsharing the key.

A key's certificates are shared along with it, and are shown with the key's id.
"""

from collections import defaultdict
from typing import Final, NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_attributes import Chosen, read_extra
from keycluster.cluster.wire.hsm_facts import ObjectFact, SharedCertificate, SharedNames
from keycluster.cluster.wire.pkcs11 import CKA
from keycluster.node.hsm.state.objects import Account, ApplicationObjects, owner_of

CERTIFICATES_MAX: Final = 8
"""The number of certificates for which a share records a label."""
HANDLE_BYTES: Final = 7
"""The number of bytes at the end of an object's name from which the PKCS #11 library derives its handle."""
PROVISIONAL: Final = 1 << 62
"""The offset that is added to a share's time until its label and id are confirmed, so that it ranks last."""

Selector = tuple[int, bytes]
"""A label or id by which a program selects a key: CKA_LABEL or CKA_ID, and its normalised value."""


class SharedObject(NamedTuple):
    key: bytes
    """The name of the shared key: this object, or the one that this certificate belongs to."""
    attributes: Attributes
    """The shared object's attributes, as the recipient sees them."""
    since: int


class _Offer(NamedTuple):
    """A key or certificate that is shared with a crypto user, with the PKCS #11 label and id that the user should see.

    Instances sort by the time of sharing. If two shared objects have the same label or id, the earlier object keeps it.
    """

    since: int
    is_certificate: bool
    name: bytes
    key: bytes
    content: ObjectFact
    attributes: Attributes
    """The object's attributes, with the labels and the id that it gets unless they are taken."""
    has_label: bool = True
    """Whether the object has its own label. False for a certificate that takes its key's."""


class SharedViews:
    """Caches, for each HSM user, the keys and certificates that are shared with it, until any object changes."""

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


def shared_view(objects: ApplicationObjects, recipient: Account, *, without: bytes = b"") -> dict[bytes, SharedObject]:
    """Returns the keys that other crypto users have shared with `recipient`, and those keys' certificates.

    The result is keyed by each object's unique name, in the order in which `recipient` lists them. The key named
    `without` is left out.
    """
    offers = sorted((each for each in _offers(objects, recipient) if each.key != without), key=lambda offer: offer[:3])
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
        view[offer.name] = SharedObject(offer.key, _recipients_attributes(offer, shown_key, claims, key), offer.since)
    return view


def names_for_share(objects: ApplicationObjects, recipient: Account, name: bytes, *, now: int) -> SharedNames:
    """Chooses the PKCS #11 labels and id that the user `recipient` will see on the newly shared key `name`.

    The key's real labels and id are used where possible. A value is replaced if `recipient` already sees that value on
    another object. The choice is provisional until `confirmed_names` has checked for clashes with concurrently shared
    keys.
    """
    content, attributes = objects.by_name[name].content, objects.by_name[name].attributes
    assert content is not None
    assert attributes is not None
    certificates = tuple(
        SharedCertificate(each, now, stored.label)
        for each, (_, stored) in _certificates(objects, owner_of(content)).items()
        if stored.id and stored.id == attributes.id
    )
    wanted = SharedNames(now, attributes.label, attributes.id, _public_label(attributes), certificates)
    # Two HSM nodes could concurrently give two shared keys the same label or id. So the choice starts as provisional,
    # and loses every clash. The caller stores it durably, fetches its peers' updates, and then calls `confirmed_names`.
    # Both nodes store before they fetch, so at least one sees the other's choice, and no value is confirmed twice.
    return _free_names(objects, recipient, name, wanted, since=PROVISIONAL + now)


def provisional_names(objects: ApplicationObjects, recipient: Account, name: bytes) -> SharedNames | None:
    """Returns the provisional PKCS #11 labels and id that the user `recipient` sees on the shared key `name`.

    These values are provisional until they have been checked for clashes with concurrently shared keys. Returns None if
    that check is done, or if the key isn't shared with `recipient`.
    """
    stored = objects.by_name.get(name)
    names = stored.shares[recipient.name].names if stored and stored.is_shared_with(recipient) else None
    return names if names and names.since >= PROVISIONAL else None


def confirmed_names(
    objects: ApplicationObjects, recipient: Account, name: bytes, provisional: SharedNames, *, now: int
) -> SharedNames:
    """Returns the final PKCS #11 labels and id that the user `recipient` will see on the newly shared key `name`.

    `provisional` has the labels and id that were chosen at the time of sharing. If another object has since taken one
    of these values, a substitute is returned for it. If two shared keys later turn out to have the same value, the key
    that was finalised first keeps the value.
    """
    times = (shared.since for shared in shared_view(objects, recipient).values() if shared.since < PROVISIONAL)
    since = max([now, *(time + 1 for time in times)])  # Another member's clock may be ahead.
    return _free_names(objects, recipient, name, provisional, since=since)


def _free_names(
    objects: ApplicationObjects, recipient: Account, name: bytes, wanted: SharedNames, *, since: int
) -> SharedNames:
    content = objects.by_name[name].content
    assert content is not None
    claims, view = _Claims(objects, recipient), shared_view(objects, recipient, without=name)
    taken = {selector for shared in view.values() for selector in _selectors(shared.attributes)}

    def is_free(attribute: int, value: bytes) -> bool:
        selector = _selector(attribute, value)
        return selector not in taken and not claims.is_own(selector, content)

    label = wanted.label if is_free(CKA.LABEL, wanted.label.encode()) else name.hex()
    id_ = wanted.id if is_free(CKA.ID, wanted.id) else name
    public_label = wanted.public_label
    if public_label is not None and not is_free(CKA.LABEL, public_label):
        public_label = None
    certificates = [
        replace(each, since=since)
        for each in wanted.certificates
        if each.name not in view and each.label != label and is_free(CKA.LABEL, each.label.encode())
    ]
    return SharedNames(since, label, id_, public_label, tuple(certificates[:CERTIFICATES_MAX]))


def names_to_record(
    objects: ApplicationObjects, recipient: Account, view: dict[bytes, SharedObject]
) -> dict[bytes, SharedNames]:
    """Returns the PKCS #11 labels and ids that `recipient` sees on shared keys, where they differ from the stored ones.

    The caller stores them to make them permanent. For example, a shared key is labelled `tls`, and the user `recipient`
    creates its own key `tls`. The shared key is then shown under a substitute label. If the substitute weren't stored
    and the user deleted its own key, `tls` would select the shared key again.
    """
    certificates = defaultdict(list)
    for name, (key, attributes, since) in view.items():
        if name != key and attributes.label != view[key].attributes.label:
            certificates[key].append(SharedCertificate(name, since, attributes.label))
    shown = {
        name: SharedNames(since, each.label, each.id, _public_label(each), tuple(certificates[name][:CERTIFICATES_MAX]))
        for name, (key, each, since) in view.items()
        if name == key
    }
    return {name: names for name, names in shown.items() if names != objects.by_name[name].shares[recipient.name].names}


def has_free_handle(objects: ApplicationObjects, recipient: Account, name: bytes) -> bool:
    """Whether the key `name` can be shared with the crypto user `recipient` without a clash of PKCS #11 handles.

    A handle is derived from part of an object's name, so another object that `recipient` sees could have the same one.
    """
    others = (*objects.owned[recipient], *shared_view(objects, recipient))
    return all(other == name or other[-HANDLE_BYTES:] != name[-HANDLE_BYTES:] for other in others)


class _Claims:
    """Tracks the PKCS #11 labels and ids that one user already sees, so that shared keys can't duplicate them."""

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
        """Whether a shared key's label or id (`selector`) clashes with an object that the receiving user owns.

        The receiving user's own certificate for `key` is no clash, because PKCS #11 programs expect a certificate and
        its key to have the same id.
        """
        return not all(key.public and key.public in each for each in self._own.get(selector, ()))

    def reserve_name(self, offer: _Offer) -> None:
        for selector in ((CKA.LABEL, offer.key.hex().encode()), (CKA.ID, offer.key)):
            self._sharers[selector] = owner_of(offer.content)

    def claim(self, attribute: int, value: bytes, key: ObjectFact) -> bool:
        """Reserves a PKCS #11 label or id under which a user will see the shared key `key`, or its certificate.

        Returns False if that user already sees the value on one of its own objects, or on an object that a different
        owner has shared. Objects from the same owner may have the same value.
        """
        selector = _selector(attribute, value)
        return not self.is_own(selector, key) and self._sharers.setdefault(selector, owner_of(key)) == owner_of(key)


def _recipients_attributes(offer: _Offer, shown_key: Attributes | None, claims: _Claims, key: ObjectFact) -> Attributes:
    """Returns the attributes that a crypto user sees on a key or certificate that another user has shared.

    Labels and ids must not clash with other objects that the receiving user sees. For a key, a clashing label or id is
    replaced by the key's unique internal name. For a certificate, the fallback is the label and id of the certificate's
    key, taken from `shown_key`.
    """
    wanted, public_label = offer.attributes, None
    label, id_ = (offer.name.hex(), offer.name) if shown_key is None else (shown_key.label, shown_key.id)
    if offer.has_label and claims.claim(CKA.LABEL, wanted.label.encode(), key):
        label = wanted.label
    if shown_key is None:
        id_ = wanted.id if claims.claim(CKA.ID, wanted.id, key) else id_
        public_label = _public_label(wanted)
    if public_label is not None and not claims.claim(CKA.LABEL, public_label, key):
        public_label = None
    return _with_names(wanted, label, id_, public_label)


def _with_names(stored: Attributes, label: str, id_: bytes, public_label: bytes | None) -> Attributes:
    """Returns a copy of a shared object's PKCS #11 attributes, with the label and id that the receiving user sees.

    `stored` has the owner's attributes. For a key pair, `public_label` is the label to show on the public key.
    """
    extra = read_extra(stored)
    # The recipient sees the public key even if the owner has destroyed its own public key object.
    public_key = _without_names(extra.public_key or {})
    if public_label is not None:
        public_key[int(CKA.LABEL)] = public_label
    # Remove the owner's labels and ids from the extra attributes too, or the client library would show them.
    cleaned = replace(extra, attributes=_without_names(extra.attributes), public_key=public_key)
    return Attributes(label, id_, stored.extra if cleaned == extra else msgpack.encode(cleaned))


def _public_label(attributes: Attributes) -> bytes | None:
    label = (read_extra(attributes).public_key or {}).get(CKA.LABEL)
    return label if isinstance(label, bytes) else None


def _offers(objects: ApplicationObjects, recipient: Account) -> list[_Offer]:
    keys = []
    for name in objects.shared[recipient.name]:
        stored = objects.by_name[name]
        content, attributes = stored.content, stored.attributes
        if content and attributes and stored.is_shared_with(recipient) and not read_extra(attributes).is_session_key:
            # Release 0.3.0 recorded no labels or ids when it shared a key. Such a key counts as shared no earlier than
            # the last update of its attributes, so that the owner can't gain precedence by relabelling an old key.
            since = max(objects.share_version(name, recipient.name), objects.attributes_version(name))
            if names := stored.shares[recipient.name].names:
                since, attributes = names.since, _with_names(attributes, names.label, names.id, names.public_label)
            keys.append(_Offer(since, False, name, name, content, attributes))
    keys.sort(key=lambda offer: offer[:3])
    offers = keys.copy()
    for owner in {owner_of(key.content) for key in keys}:
        offers += _certificate_offers(objects, recipient, [key for key in keys if owner_of(key.content) == owner])
    return offers


def _certificate_offers(objects: ApplicationObjects, recipient: Account, keys: list[_Offer]) -> list[_Offer]:
    """Returns the certificates that belong to `keys`, which one owner has shared with the crypto user `recipient`.

    `keys` must be sorted oldest first. If a certificate matches several keys, it is assigned to the first match.
    """
    offers, certificates = [], _certificates(objects, owner_of(keys[0].content))
    by_id: dict[bytes, tuple[_Offer, bool]] = {}
    for key in keys:
        stored = objects.by_name[key.name]
        names = stored.shares[recipient.name].names
        if stored.attributes and stored.attributes.id:  # A certificate without an id belongs to no key.
            by_id.setdefault(stored.attributes.id, (key, names is None))
        # A certificate is shown with its key's label, unless the share has recorded a separate label for it.
        for each in names.certificates if names else ():
            if each.name in certificates:
                content, attributes = certificates.pop(each.name)
                labelled = replace(attributes, label=each.label)
                offers.append(_Offer(each.since, True, each.name, key.name, content, labelled))
    for name, (content, attributes) in certificates.items():
        if attributes.id in by_id:
            key, is_of_0_3_0 = by_id[attributes.id]
            since = max(key.since, objects.attributes_version(name))
            offers.append(_Offer(since, True, name, key.name, content, attributes, has_label=is_of_0_3_0))
    return offers


def _certificates(objects: ApplicationObjects, owner: Account) -> dict[bytes, tuple[ObjectFact, Attributes]]:
    """Returns a crypto user's certificates by name.

    PKCS #11 session objects are left out, because each is visible only to the process that created it.
    """
    found = {}
    for name in sorted(objects.owned[owner]):
        content, attributes = objects.by_name[name].content, objects.by_name[name].attributes
        if content and attributes and content.is_certificate and not read_extra(attributes).is_session_key:
            found[name] = content, attributes
    return found


def _selectors(attributes: Attributes) -> set[Selector]:
    extra = read_extra(attributes)
    chosen = [*extra.attributes.items(), *(extra.public_key or {}).items()]
    more = {(kind, value) for kind, value in chosen if kind in (CKA.LABEL, CKA.ID) and isinstance(value, bytes)}
    return {_selector(*each) for each in ((CKA.LABEL, attributes.label.encode()), (CKA.ID, attributes.id), *more)}


def _selector(attribute: int, value: bytes) -> Selector:
    """Normalises a PKCS #11 label or id for comparison, so that easily confused values compare equal.

    C programs cut a label off at the first NUL, and some programs strip trailing spaces.
    """
    return attribute, value.partition(b"\0")[0].rstrip(b" ") if attribute == CKA.LABEL else value


def _without_names(chosen: Chosen) -> Chosen:
    return {attribute: value for attribute, value in chosen.items() if attribute not in (CKA.LABEL, CKA.ID)}
