from tests.support.node.cheap_argon2 import cheap_argon2  # noqa: F401
