"""ayder: an HTTP-native durable event log and message bus."""

import sys

from ayder.deprecated_imports import OldModules

__version__ = "0.3.0"

sys.meta_path.append(OldModules())
