"""Generates kms_api.txt, iam_api.txt and sts_api.txt from the API models of the installed botocore.

Run it as `python -m tools.describe_api`. It copies the models' operations, types and constraints, but none of their
documentation.
"""

from collections.abc import Container, Iterable
from typing import Any

from botocore.loaders import Loader

from keycluster.cluster.schema.operation import Service
from keycluster.cluster.schema.operations import OPERATIONS
from tools.api import TITLES, Api, Member, Operation, Type, api_file, write_api

SERVED_PROTOCOLS = {
    **dict.fromkeys(("kms", "cloudtrail", "resourcegroupstaggingapi"), ("json", "smithy-rpc-v2-cbor")),
    **dict.fromkeys(("iam", "sts"), ("query",)),
}
"""By botocore's name of each service in `node/kms/serving/api/aws_services.py`."""


def unserved_protocols(loader: Loader) -> list[str]:
    """Describes the services whose models prefer a protocol that isn't served. Some SDKs use only the first one."""
    models = {name: loader.load_service_model(name, "service-2")["metadata"] for name in SERVED_PROTOCOLS}
    first = {name: model.get("protocols", [model["protocol"]])[0] for name, model in models.items()}
    return [
        f"{name} now prefers {one}, which isn't served"
        for name, one in first.items()
        if one not in SERVED_PROTOCOLS[name]
    ]


def installed_api(service: str) -> Api:
    """Returns all of KMS's API, or for another service only the operations in the catalogue.

    Most of IAM will never be supported.
    """
    model = Loader().load_service_model(service, "service-2")
    offered = {operation.title for operation in OPERATIONS.values() if operation.service == service}
    return describe(model, model["operations"] if service == Service.KMS else offered)


def describe(model: dict[str, Any], names: Container[str]) -> Api:
    """Converts the named operations of a botocore model (`service-2.json`), with the types that they use."""
    shapes: dict[str, Any] = model["shapes"]
    offered = {name: operation for name, operation in model["operations"].items() if name in names}

    def is_named(shape: dict[str, Any]) -> bool:
        return shape["type"] == "structure" or bool(shape.keys() & {"min", "max", "pattern", "enum"})

    def kind_of(shape: dict[str, Any]) -> str:
        return f"[{reference(shape['member']['shape'])}]" if shape["type"] == "list" else str(shape["type"])

    def reference(name: str) -> str:
        """Returns the type's name if it is a structure or has constraints, and otherwise its kind."""
        shape = shapes[name]
        return name if is_named(shape) else kind_of(shape)

    def type_of(shape: dict[str, Any]) -> Type:
        bounds = (shape.get("min", 0), shape.get("max")) if shape.keys() & {"min", "max"} else None
        return Type(kind_of(shape), bounds, shape.get("pattern"), tuple(shape.get("enum", ())))

    def members(name: str) -> tuple[Member, ...]:
        required = shapes[name].get("required", ())
        return tuple(
            Member(member, reference(value["shape"]), required=member in required)
            for member, value in shapes[name]["members"].items()
        )

    operations = {
        name: Operation(
            request=members(operation["input"]["shape"]),
            response=members(operation["output"]["shape"]) if "output" in operation else (),
            errors=tuple(error["shape"].removesuffix("Exception") for error in operation.get("errors", ())),
        )
        for name, operation in offered.items()
    }
    messages = {one[way]["shape"] for one in offered.values() for way in ("input", "output") if way in one}
    used = _used(shapes, messages)
    structures = {name for name in used if shapes[name]["type"] == "structure"}
    return Api(
        types={name: type_of(shape) for name, shape in shapes.items() if name in used - structures and is_named(shape)},
        structures={name: members(name) for name in sorted(structures - messages)},
        operations=operations,
    )


def _used(shapes: dict[str, Any], names: Iterable[str]) -> set[str]:
    """Returns the names of these shapes and of every shape that they contain, recursively."""
    found: set[str] = set()
    ahead = list(names)
    while ahead:
        name = ahead.pop()
        if name not in found:
            found.add(name)
            shape = shapes[name]
            parts = [
                *shape.get("members", {}).values(),
                *(shape[part] for part in ("member", "key", "value") if part in shape),
            ]
            ahead += [part["shape"] for part in parts]
    return found


if __name__ == "__main__":
    if unserved := unserved_protocols(Loader()):
        raise SystemExit("\n".join(unserved))
    for service, title in TITLES.items():
        api_file(service).write_text(write_api(installed_api(service), title))
