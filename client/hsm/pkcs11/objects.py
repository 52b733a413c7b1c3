"""The objects that one process sees: a cache of the HSM's objects, and session objects.

A token object's handle is derived from its name in the HSM, so it is the same in every process. Libraries such as
libp11 rely on that: they initialise again after a fork, and keep their handles.

A private or secret key with CKA_TOKEN false also lives in the HSMs. It is hidden from other processes, and deleted when
its session closes.
"""

import threading
import time
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Final

from msgspec import structs

from keycluster.client.hsm.client import INCOMPLETE_TEXT, HsmClient, HsmUnavailable
from keycluster.client.hsm.pkcs11 import templates
from keycluster.client.hsm.pkcs11.attributes import USAGE_ATTRIBUTES, Pkcs11Object, number, present
from keycluster.client.hsm.pkcs11.types import Pkcs11Error, Template
from keycluster.client.hsm.wrapping import wrap_key
from keycluster.cluster.wire.hsm_applications import Attributes, ContentType, ObjectInfo
from keycluster.cluster.wire.hsm_attributes import Chosen, read_extra
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKO, CKR

CACHE_S: Final = 1.0
"""The maximum age of the cached list of objects that a search uses, unless it finds nothing.

Java searches several times for each key.
"""
LOCAL_OBJECTS_MAX: Final = 16_384

_TOKEN_HANDLE: Final = 1 << 60
"""The bit that is set in the handles of token objects. Session objects count up from 1."""


class ObjectTable:
    """Maps handles to PKCS #11 objects, and creates, finds and destroys the objects.

    It is thread-safe. `get` only reads the cache; other methods may block on a request to an HSM.
    """

    def __init__(self, client: HsmClient, aes_mechanisms: tuple[int, ...] = ()) -> None:
        self._client = client
        self._aes_mechanisms = aes_mechanisms
        self._token: dict[int, Pkcs11Object] = {}
        self._local: dict[int, Pkcs11Object] = {}
        self._handles = count(1)
        self._listed_at = -CACHE_S
        self._lock = threading.RLock()
        """Guards `_token` against a listing that is older than a write. Not held while a key is generated."""

    def get(self, handle: int) -> Pkcs11Object | None:
        return self._token.get(handle) or self._local.get(handle)

    def may_be_unlisted(self, handle: int) -> bool:
        """Whether this object handle is missing from the cache, but could belong to an object stored in the HSMs.

        If so, reloading the cache with `refresh` might find the object.
        """
        return handle >> 60 == 1 and self.get(handle) is None

    def expire(self) -> None:
        """Marks the cache of objects as stale, so that the next search reloads it from the HSMs."""
        self._listed_at = -CACHE_S

    def refresh(self) -> bool:
        """Reloads the cache of objects from the HSMs. Returns False if the HSM's list may be missing objects."""
        with self._lock:
            listed_at, objects = time.monotonic(), {}
            listing = self._client.listing()
            for info in listing.objects:
                if not read_extra(info.attributes).is_session_key:
                    objects.update(self._present(info))
            self._token, self._listed_at = objects, listed_at
            return listing.is_complete

    def find(self, template: Template, *, with_private: bool) -> list[int]:
        def search() -> list[int]:
            objects = {**self._local, **self._token}
            visible = (item for item in objects.items() if with_private or not item[1].attributes[CKA.PRIVATE])
            found = [item for item in visible if item[1].matches(template)]
            # Programs take the first result, which must not be a shared object if the user has one of its own.
            found.sort(key=lambda item: item[1].stored is not None and not self._is_own(item[1].stored))
            return [handle for handle, _ in found]

        if time.monotonic() - self._listed_at < CACHE_S and (found := search()):
            return found
        is_complete = self.refresh()
        if not (found := search()) and not is_complete and template.get(CKA.TOKEN, True):
            raise HsmUnavailable(INCOMPLETE_TEXT)
        return found

    # Creation.

    def generate_key(self, session: int, family: CKK | None, template: Template) -> int:
        templates.check_new(template, CKO.SECRET_KEY, family)
        key_type = templates.generated_type(template, family)
        usage, attributes = templates.usage_of(template, key_type), _new_key_attributes(template, key_type, {})
        mechanisms = self._mechanisms(template, key_type)
        return self._add(session, self._client.generate_key(key_type, usage, attributes, mechanisms=mechanisms))

    def _mechanisms(self, template: Template, key_type: KeyType) -> tuple[int, ...]:
        return templates.mechanisms_of(template, key_type) or (self._aes_mechanisms if key_type.is_aes else ())

    def generate_pair(self, session: int, family: CKK | None, public: Template, private: Template) -> tuple[int, int]:
        """Generates a key pair in the HSMs, and returns the handles of the public and the private key."""
        if public.get(CKA.ALLOWED_MECHANISMS) == private.get(CKA.ALLOWED_MECHANISMS):  # The list applies to the pair.
            public = {key: value for key, value in public.items() if key != CKA.ALLOWED_MECHANISMS}
        templates.check_new(public, CKO.PUBLIC_KEY, family)
        templates.check_new(private, CKO.PRIVATE_KEY, family)
        if public.get(CKA.TOKEN) and not private.get(CKA.TOKEN):
            raise Pkcs11Error(CKR.TEMPLATE_INCONSISTENT, "a public key is a token object only if its private key is")
        key_type = templates.generated_type(private | public, family)
        names: Template = {key: public[key] for key in (CKA.LABEL, CKA.ID) if key in public}
        attributes = _new_key_attributes(names | private, key_type, templates.chosen(public, CKO.PUBLIC_KEY))
        usage, mechanisms = templates.usage_of(private, key_type), self._mechanisms(private, key_type)
        info = self._client.generate_key(key_type, usage, attributes, mechanisms=mechanisms)
        handle, public_key = self._add(session, info), present(info)[1]
        if public_key is None or public.get(CKA.TOKEN):
            return handle + 1, handle
        return self._add_local(session, replace(public_key, stored=None)), handle

    def create(self, session: int, template: Template) -> int:
        """Creates an object from a template, for C_CreateObject.

        Key material that is to be stored in the HSMs is first wrapped in this process, so that only an HSM's token can
        read it.
        """
        object_class, is_token = templates.class_of(template), template.get(CKA.TOKEN)
        templates.check_new(template, object_class)
        is_hidden_aes = template.get(CKA.KEY_TYPE) == CKK.AES and not template.get(CKA.EXTRACTABLE)
        if object_class is CKO.PRIVATE_KEY or (object_class is CKO.SECRET_KEY and (is_token or is_hidden_aes)):
            return self._import(session, template, object_class)
        created = templates.local_object(template, object_class)
        if not is_token:
            return self._add_local(session, created)
        own = templates.chosen(template, object_class)
        return self._attach(created, own) or self._persist(session, created, own)

    def _import(self, session: int, template: Template, object_class: CKO) -> int:
        key_type, material, public_key = templates.key_material(template, object_class)
        info = self._client.import_key(
            key_type,
            templates.usage_of(template, key_type),
            _new_key_attributes(template, key_type, {}),
            public_key=public_key,
            wrap=partial(wrap_key, material),
            mechanisms=self._mechanisms(template, key_type),
        )
        return self._add(session, info)

    def copy(self, session: int, source: Pkcs11Object, template: Template) -> int:
        if source.stored is not None and not self._is_own(source.stored):
            raise Pkcs11Error(CKR.ACTION_PROHIBITED, f"only its owner, {source.stored.owner}, may copy this object")
        if not source.attributes[CKA.COPYABLE]:
            raise Pkcs11Error(CKR.ACTION_PROHIBITED, "the object has CKA_COPYABLE false")
        changes = templates.changes_to(source, template, is_copy=True)
        if source.stored is not None and source.object_class in (CKO.PRIVATE_KEY, CKO.SECRET_KEY):
            return self._copy_key(session, source, source.stored, changes)
        if CKA.ALLOWED_MECHANISMS in changes:
            raise Pkcs11Error(CKR.TEMPLATE_INCONSISTENT, "only keys in the HSMs can list their mechanisms")
        copied = Pkcs11Object(source.attributes | changes, None, source.public_key)
        if not copied.attributes[CKA.TOKEN]:
            return self._add_local(session, copied)
        if source.object_class is CKO.SECRET_KEY:
            return self._import(session, copied.attributes, CKO.SECRET_KEY)
        own = templates.chosen(copied.attributes, source.object_class)
        return (source.stored is None and self._attach(copied, own)) or self._persist(session, copied, own)

    def _copy_key(self, session: int, source: Pkcs11Object, stored: ObjectInfo, changes: Template) -> int:
        extra, attributes = read_extra(stored.attributes), source.attributes | changes
        # Changes to a session key are only in this process.
        own = _own(stored) | templates.chosen(attributes if extra.is_session_key else changes, source.object_class)
        is_narrowed = CKA.ALLOWED_MECHANISMS in changes or not changes.keys().isdisjoint(USAGE_ATTRIBUTES)
        is_persisting = extra.is_session_key and bool(attributes[CKA.TOKEN]) and not is_narrowed
        usage = Usage(sum(usage for flag, usage in USAGE_ATTRIBUTES.items() if attributes.get(flag)))
        assert stored.key_type is not None
        mechanisms = templates.mechanisms_of(changes, stored.key_type)
        public_key = extra.public_key if is_persisting else None
        wanted = templates.stored_attributes(own, public_key, is_session_key=not attributes[CKA.TOKEN])
        return self._add(session, self._client.copy_key(stored.name, usage, wanted, mechanisms=mechanisms))

    def _attach(self, created: Pkcs11Object, own: Chosen) -> int | None:
        """Pairs a newly created public key with the matching private key in the HSMs.

        The public key's attributes, `own`, are stored with the private key. Returns the public key's handle. Returns
        None if `created` isn't a public key, or the user owns no matching private key.
        """
        if created.object_class is not CKO.PUBLIC_KEY:
            return None
        wanted: Template = {CKA.CLASS: CKO.PRIVATE_KEY, CKA.TOKEN: True}
        wanted[CKA.PUBLIC_KEY_INFO] = created.attributes[CKA.PUBLIC_KEY_INFO]
        for handle in self.find(wanted, with_private=True):
            if (private := self.get(handle)) and private.stored and self._is_own(private.stored):
                self._write(private.stored, _own(private.stored), own)
                return handle + 1
        return None

    def _persist(self, session: int, created: Pkcs11Object, own: Chosen) -> int:
        """Stores a certificate, a data object or a standalone public key in the HSMs."""
        others = {key: value for key, value in own.items() if key != CKA.VALUE}
        attributes = templates.stored_attributes(others, {}, is_session_key=False)
        if created.object_class is CKO.CERTIFICATE:
            info = self._client.store_certificate(templates.certificate_of(created.attributes), attributes)
        elif created.object_class is CKO.DATA:
            info = self._client.store(ContentType.DATA, templates.data_of(created.attributes), attributes)
        else:
            der = created.attributes[CKA.PUBLIC_KEY_INFO]
            assert isinstance(der, bytes)
            info = self._client.store(ContentType.PUBLIC_KEY, der, attributes)
        return self._add(session, info)

    def _is_own(self, info: ObjectInfo) -> bool:
        return info.owner == self._client.credentials.user

    def _add(self, session: int, info: ObjectInfo) -> int:
        if read_extra(info.attributes).is_session_key:
            return self._add_local(session, present(info)[0])
        self._cache(info)
        return _handle(info)

    def _add_local(self, session: int, added: Pkcs11Object) -> int:
        # A key in the HSMs is always tracked, so that it is deleted. The HSMs limit the number of those.
        if added.stored is None and len(self._local) >= LOCAL_OBJECTS_MAX:
            raise Pkcs11Error(CKR.DEVICE_MEMORY, f"a process has at most {LOCAL_OBJECTS_MAX} session objects")
        handle = next(self._handles)
        self._local[handle] = replace(added, attributes=added.attributes | {CKA.TOKEN: False}, session=session)
        return handle

    # Changes.

    def update(self, target: Pkcs11Object, template: Template) -> None:
        if not target.attributes[CKA.MODIFIABLE]:
            raise Pkcs11Error(CKR.ACTION_PROHIBITED)
        changes = templates.changes_to(target, template)
        if target.stored is None or target.session is not None:
            target.attributes = target.attributes | changes
        elif changes:
            own, public_key = _own(target.stored), read_extra(target.stored.attributes).public_key
            if target.is_half_of_pair:
                public_key = (public_key or {}) | templates.chosen(changes, CKO.PUBLIC_KEY)
            else:
                own |= templates.chosen(changes, target.object_class)
            self._write(target.stored, own, public_key)

    def destroy(self, session: int, handle: int, target: Pkcs11Object) -> None:
        if not target.attributes[CKA.DESTROYABLE]:
            raise Pkcs11Error(CKR.ACTION_PROHIBITED)
        if target.stored is None or target.session is not None:
            self._destroy_local(handle)
        elif target.is_half_of_pair:
            self._write(target.stored, _own(target.stored), None)
        else:
            self._client.delete(target.stored.name)
            with self._lock:
                self._token.pop(handle, None)
                # The public key went with the private key, but the application may be about to destroy it too.
                if public_key := self._token.pop(handle + 1, None):
                    self._local[handle + 1] = replace(public_key, stored=None, session=session)

    def destroy_session_objects(self, session: int | None, *, only_private: bool = False) -> None:
        """Destroys the temporary (session) objects of one PKCS #11 session, or of all sessions if `session` is None."""
        for handle, each in self._local.copy().items():
            if session in (None, each.session) and (each.attributes[CKA.PRIVATE] or not only_private):
                self._destroy_local(handle)

    def _destroy_local(self, handle: int) -> None:
        target = self._local.get(handle)
        if target and target.stored and read_extra(target.stored.attributes).is_session_key:
            self._client.delete(target.stored.name)
        self._local.pop(handle, None)

    def _write(self, info: ObjectInfo, own: Chosen, public_key: Chosen | None) -> ObjectInfo:
        """Replaces an object's attributes in the HSMs and in the cache, and returns the updated object.

        `own` has the object's new attributes, and `public_key` those of its public half, if any. The object is always
        stored as persistent (CKA_TOKEN), even if it was a session key.
        """
        attributes = templates.stored_attributes(own, public_key, is_session_key=False)
        self._client.set_attributes(info.name, attributes)
        info = structs.replace(info, attributes=attributes)
        self._cache(info)
        return info

    def _cache(self, info: ObjectInfo) -> None:
        with self._lock:
            objects = self._present(info)
            self._token.update(objects)
            if len(objects) == 1:
                self._token.pop(_handle(info) + 1, None)

    def _present(self, info: ObjectInfo) -> dict[int, Pkcs11Object]:
        handle = _handle(info)
        main, public_key = self._token.get(handle), self._token.get(handle + 1)
        if main is None or main.stored != info:
            main, public_key = present(info)
        return {handle: main, handle + 1: public_key} if public_key else {handle: main}


def _handle(info: ObjectInfo) -> int:
    """Derives an object's PKCS #11 handle from its unique name in the HSMs, so that all processes get the same handle.

    Only the name's last 7 bytes are used, to fit a 64-bit handle together with two flag bits. One flag marks objects
    that are stored in the HSMs. The other, the lowest bit, is left clear: handle + 1 is a key pair's public key.
    """
    return _TOKEN_HANDLE | int.from_bytes(info.name[-7:]) << 1


def _new_key_attributes(template: Template, key_type: KeyType, public_key: Chosen) -> Attributes:
    """Converts the PKCS #11 template of a new private or secret key to the attributes that the HSMs will store."""
    object_class = CKO.SECRET_KEY if key_type.is_symmetric else CKO.PRIVATE_KEY
    own = templates.chosen({CKA.COPYABLE: True} | template, object_class)
    if key_type is KeyType.HMAC:  # Its material in the tokens has a fixed size.
        value = template.get(CKA.VALUE)
        own[int(CKA.VALUE_LEN)] = len(value) if isinstance(value, bytes) else number(template, CKA.VALUE_LEN)
    return templates.stored_attributes(own, public_key, is_session_key=not template.get(CKA.TOKEN))


def _own(info: ObjectInfo) -> Chosen:
    names: Chosen = {CKA.LABEL: info.attributes.label.encode(), CKA.ID: info.attributes.id}
    return read_extra(info.attributes).attributes | names
