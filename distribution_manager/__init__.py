"""The Distribution Manager: the proxy that clients speak SQS to. It holds no durable state."""

import shadowq  # noqa: F401 - it makes former import paths work
