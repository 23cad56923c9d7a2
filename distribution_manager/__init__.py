"""The Distribution Manager: the proxy that clients speak SQS to. It holds no durable state."""

import sys

from distribution_manager.deprecated.modules import MovedModules

sys.meta_path.insert(0, MovedModules())
