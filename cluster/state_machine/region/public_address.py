"""Applies the commands for the region's public address."""

from typing import Final

from keycluster.cluster import features
from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.schema.region.public_address import (
    DeletePublicAddress,
    PublicAddressRecord,
    SetPublicAddress,
    host_and_port,
)
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ValidationException


def set_public_address(transition: Transition, body: SetPublicAddress) -> admin.SetPublicAddressResponse:
    try:
        # Every node puts the host into its certificate.
        host_and_port(body.url, allows_mapped_zero=transition.version < features.LIBRARY_SYNTAX.since)
    except ValueError as error:
        raise ValidationException(f"The URL is invalid: {error}") from None
    if body.ca_certificates and body.uses_system_cas:
        raise ValidationException("Give CA certificates or choose the system's CAs, but not both")
    record = PublicAddressRecord(body.url, body.ca_certificates, body.uses_system_cas)
    store(transition.state, Table.PUBLIC_ADDRESS, ONLY_ROW, record)
    return admin.SetPublicAddressResponse()


def delete_public_address(transition: Transition, body: DeletePublicAddress) -> admin.DeletePublicAddressResponse:
    if transition.state.get(Table.PUBLIC_ADDRESS, ONLY_ROW) is not None:
        transition.state.delete(Table.PUBLIC_ADDRESS, ONLY_ROW)
    return admin.DeletePublicAddressResponse()


HANDLERS: Final[Handlers] = {SetPublicAddress: set_public_address, DeletePublicAddress: delete_public_address}
