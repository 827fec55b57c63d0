"""Warns of schema changes that are allowed, but alter how records are read.

The warnings go into the response when a version is registered, or when a topic's schema *setting* (its schema, version, encoding
and framing) is replaced. Two problems are found by trying the new version on sample values of earlier ones:

* Stored values change. If a ``long`` becomes a ``float``, large numbers are rounded (``versions/value_changes.py``).
* Values from outdated producers are misread. Binary Avro without a Confluent header, called *unframed*, does not say which
  version wrote it. If two integer fields swap places, old values pass validation with the wrong meaning (``avro/ambiguity.py``).
  The registry rejects such a version, unless those topics are pinned to another.

Readers try at most ``MAX_WRITERS`` versions on a record, and that many versions count as recent here.
"""

from __future__ import annotations

from functools import partial

from ayder.model.commands import TopicSchema
from ayder.schemas.avro.ambiguity import ambiguity
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.versions.history import MAX_WRITERS
from ayder.schemas.versions.subjects import SchemaContent
from ayder.schemas.versions.value_changes import value_changes, versions_to_try
from ayder.schemas.worker import in_worker


async def version_warnings(registry: SchemaRegistry, name: str, content: SchemaContent) -> list[str]:
    """Return the warnings about ``content`` as the next version of a schema."""
    warnings = await _outdated_producer_warnings(registry, name, content)
    warnings += await _stored_value_warnings(registry, name, content)
    return warnings


async def setting_warnings(registry: SchemaRegistry, old: TopicSchema | None, new: TopicSchema | None) -> list[str]:
    """Return the warnings about a topic's records when its setting changes to another version or schema."""
    if old is None or new is None:
        return []
    writer = registry.find(old.name, old.version or None)  # version 0 means the latest
    reader = registry.find(new.name, new.version or None)
    if writer is None or reader is None or writer.content.digest == reader.content.digest:
        return []
    if writer.name != reader.name:
        return [f"stored records may keep the fields of schema {writer.name!r}, and cannot be decoded if it is deleted"]

    changes = await value_changes(reader.content, [writer], tries_json=old.encoding != "binary")
    warnings = [f"stored values may change when read with version {reader.version}: {change}" for change in changes]
    if _is_unframed_binary(old) and _is_unframed_binary(new):
        warnings += await _misreading_warnings(registry, reader.name, reader.content, in_use=[writer.version])
    return warnings


async def _stored_value_warnings(registry: SchemaRegistry, name: str, content: SchemaContent) -> list[str]:
    """Return a warning for each way in which ``content`` would change the stored values of earlier versions."""
    latest = _version_before(registry, name, content)
    if latest is None:
        return []
    earlier = await versions_to_try(partial(registry.find, name), latest, content)
    is_used_as_json = any(setting.encoding != "binary" for setting in registry.settings_using(name))
    changes = await value_changes(content, earlier, tries_json=is_used_as_json)
    return [f"stored values may change when read with this version: {change}" for change in changes]


def _version_before(registry: SchemaRegistry, name: str, content: SchemaContent) -> int | None:
    """Return the version that ``content`` would follow, or ``None`` if it is the first or is already registered."""
    subject = registry.directory().subjects.get(name)
    if subject is None or subject.with_digest(content.digest) is not None:
        return None
    return subject.latest.version


async def _outdated_producer_warnings(registry: SchemaRegistry, name: str, content: SchemaContent) -> list[str]:
    """Return a warning if ``content``, as the next version, would misread binary values that producers may still write."""
    latest = _version_before(registry, name, content)
    if latest is None:
        return []
    in_use = [setting.version or latest for setting in registry.settings_using(name) if _is_unframed_binary(setting)]
    return await _misreading_warnings(registry, name, content, in_use)


async def _misreading_warnings(registry: SchemaRegistry, name: str, content: SchemaContent, in_use: list[int]) -> list[str]:
    """Return a warning if ``content`` misreads the versions in use, or those just before them, which old producers write."""
    old_texts = {}
    for number in _with_predecessors(in_use):
        old = registry.find(name, number)
        if old is not None and old.content.type == "avro":
            old_texts[old.version] = old.content.text
    if content.type != "avro" or not old_texts:
        return []

    problem = await in_worker(partial(ambiguity, content.text, old_texts))
    if problem is None:
        return []
    consequence = (
        "Stored records keep their meaning, but values that producers still write in that way will be misread once their topic "
        "uses this version; switch them at the same time, or use Confluent framing"
    )
    return [f"{problem}. {consequence}"]


def _with_predecessors(versions: list[int]) -> list[int]:
    """Return up to ``MAX_WRITERS`` versions, the nearest to the given ones first. For 3 and 9, they are 3, 9, 2, 8, 1, 7, ..."""
    numbers = []
    for distance in range(MAX_WRITERS):
        numbers += [version - distance for version in sorted(versions) if version > distance]
    distinct = list(dict.fromkeys(numbers))
    return distinct[:MAX_WRITERS]


def _is_unframed_binary(setting: TopicSchema) -> bool:
    return setting.encoding == "binary" and setting.framing == "none"
