"""Classes and their instances. A case is the source of a module that defines ``instances``, each of which is sent and read."""

import itertools
import sys
import types

from ayder.client import Client
from ayder.client.testing import running_node
from tests.system.differential.steps import Step

IMPORTS = """
import dataclasses, enum, itertools, uuid
from collections.abc import Mapping, Sequence
from datetime import *
from decimal import Decimal
from typing import *
from zoneinfo import ZoneInfo
import attrs, pydantic
from pydantic import AliasChoices, AliasGenerator, Field, SecretStr
from pydantic.alias_generators import to_camel

Size = enum.Enum("Size", ["SMALL", "LARGE"])
Colour = enum.StrEnum("Colour", ["RED"])
Pair = NamedTuple("Pair", [("x", int), ("y", int)])
class Planet(dataclasses.make_dataclass("Mass", ["kg"]), enum.Enum):
    EARTH = 6e24
numbers = itertools.count(1)
"""
LOCAL_TIMES = [
    "datetime(2026, 3, 1, 10, 0, 0, 123456)",
    "datetime(2026, 3, 1, tzinfo=UTC)",
    "datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo('Europe/Berlin'))",
    "datetime(2026, 3, 8, 2, 30, tzinfo=ZoneInfo('America/New_York'))",
    "datetime(1900, 1, 1, tzinfo=ZoneInfo('Asia/Kolkata'))",
    "datetime.max.replace(tzinfo=ZoneInfo('America/Lima'))",
]
SCALARS = {
    "int": ["0", "7", "2**70", "True"],
    "float": ["0.1", "3", "1e300", "-0.0"],
    "str": ["''", "' Zoë '", "'**********'", "Colour.RED"],
    "datetime": LOCAL_TIMES,
    "date | str": ["date(2026, 1, 1)", "'2026-01-01'"],
    "time": ["time(2, 30)", "time(2, 30, tzinfo=UTC)"],
    "timedelta": ["timedelta(hours=25)"],
    "Decimal": ["Decimal('1.10')", "Decimal('1.000000000000000001')"],
    "uuid.UUID": ["uuid.UUID(int=5)"],
    "Size": ["Size.SMALL"],
    "Pair": ["Pair(1, 2)"],
    "set[int]": ["{1, 2}"],
    "SecretStr": ["SecretStr('hunter2')", "SecretStr('')"],
    "Any": ["{1: (2, 3)}", "date(2026, 1, 1)", "SecretStr('hunter2')", "Planet.EARTH"],
}
CONTAINERS = [
    ("list[{}]", "[{}]"),
    ("list[{}]", "({},)"),
    ("Sequence[{}]", "({},)"),
    ("tuple[int, {}]", "(1, {})"),
    ("dict[int, {}]", "{{1: {}}}"),
    ("Mapping[str, {}]", "{{'a': {}}}"),
    ("Optional[{}]", "{}"),
    ("Union[int, {}]", "{}"),
]
WRONG_ANNOTATIONS = ["str", "int", "dict", "'OnlyForTypeCheckers'", "Callable"]
FIELD_NAMES = ["user_id", "created_at", "note", "dry_run"]
FIELD_OPTIONS = [
    "",
    "None",
    "serialization_alias='{0}Out'",
    "None, serialization_alias='{0}Out'",
    "serialization_alias='{0}Out', validation_alias=AliasChoices('{0}', '{0}Out')",
    "exclude=True",
]
MODEL_CONFIGS = [
    "",
    "extra='forbid'",
    "extra='allow'",
    "use_enum_values=True, str_strip_whitespace=True",
    "alias_generator=to_camel, populate_by_name=True",
    "alias_generator=AliasGenerator(serialization_alias=to_camel)",
]
MODEL_MEMBERS = [
    "@pydantic.computed_field\n    def total(self) -> int: return 2",
    "source: int = Field(1, validation_alias='src')",
    "_cache: object = pydantic.PrivateAttr(default_factory=object)",
    "cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)] = 5",
]
DATACLASS_MEMBERS = [
    "comment: str = None",
    "salt: dataclasses.InitVar[int] = 1",
    "number: int = dataclasses.field(init=False)\n    def __post_init__(self): self.number = next(numbers)",
    "cents: int = 5\n    def __post_init__(self): self.cents *= 100",
    "def __eq__(self, other): raise TypeError('ambiguous')",
]
ATTRS_MEMBERS = ["comment: str = None", "_private: int = 1", "cents: int = attrs.field(default=5, converter=lambda n: n * 100)"]
STYLES = {
    "@dataclasses.dataclass\nclass {name}:": DATACLASS_MEMBERS,
    "@attrs.define\nclass {name}:": ATTRS_MEMBERS,
    "class {name}(pydantic.BaseModel, arbitrary_types_allowed=True, {config}):": MODEL_MEMBERS,
    "@pydantic.dataclasses.dataclass(kw_only=True, config=dict(arbitrary_types_allowed=True, {config}))\nclass {name}:": ["pass"],
}


class _Module:
    """Writes classes. Each method returns an annotation, and a function that returns the source of a value for it."""

    def __init__(self, random):
        self.random = random
        self.definitions = []
        self.names = (f"Class{number}" for number in itertools.count())

    def new_type(self, depth, *, is_validated):
        choice = self.random.random()
        if choice < 0.25:
            annotation, value = self.new_type(depth, is_validated=is_validated)
            container, display = self.random.choice(CONTAINERS)
            return container.format(annotation), lambda: display.format(value())
        if choice < 0.45 and depth < 2:
            return self.new_class(depth + 1, is_validated=is_validated)

        annotation, values = self.random.choice(list(SCALARS.items()))
        if choice > 0.9 and not is_validated:
            annotation = self.random.choice(WRONG_ANNOTATIONS)
        return annotation, lambda: self.random.choice(values)

    def new_class(self, depth, *, is_validated):
        name = next(self.names)
        header, members = self.random.choice(list(STYLES.items()))
        is_model = "pydantic" in header
        lines = [header.format(name=name, config=self.random.choice(MODEL_CONFIGS))]

        values = {}
        for field in self.random.sample(FIELD_NAMES, self.random.randint(1, 3)):
            annotation, values[field] = self.new_type(depth, is_validated=is_validated or is_model)
            options = f" = Field({self.random.choice(FIELD_OPTIONS).format(field)})" if is_model else ""
            lines.append(f"    {field}: {annotation}{options}")
        if self.random.random() < 0.4:
            lines.append(f"    {self.random.choice(members)}")

        constructor = name
        if members is DATACLASS_MEMBERS and self.random.random() < 0.2:
            constructor = f"Sub{name}"
            lines.append(f"@dataclasses.dataclass\nclass {constructor}({name}):\n    added: int = 1")
        self.definitions += lines
        return name, lambda: f"{constructor}({', '.join(f'{field}={value()}' for field, value in values.items())})"


def generate(random):
    module = _Module(random)
    _, instance = module.new_class(0, is_validated=False)
    return "\n".join([*module.definitions, f"instances = [{instance()}, {instance()}]"])


def run(cases):
    with running_node() as node, Client(node.url, token=node.token) as client:
        topic = client.topic("values")
        topic.create(1)
        for source in cases:
            module = sys.modules["generated"] = types.ModuleType("generated")
            exec(IMPORTS + source, vars(module))
            yield [step for instance in module.instances for step in _steps(topic, instance)]


def _steps(topic, instance):
    def store(value):
        return next(iter(topic.read(topic.send(value).offset)))

    try:
        record = store(instance)
        yield Step("send", True, record.value)
    except (TypeError, ValueError) as error:
        record = None
        yield Step("send", False, repr(error))
    yield _read("read its own record", record, instance)

    if hasattr(instance, "model_dump"):
        by_name, by_alias = (record and instance.model_dump(mode="json", by_alias=option) for option in (False, True))
        yield _read("read a record with field names", record and store(by_name), instance)
        yield _read("read a record with both names", record and store(_with_both_names(by_name, by_alias)), instance)


def _read(action, record, instance):
    """A read counts as accepted only if it gives what the sender meant."""
    try:
        return Step(action, record is not None and record.json(type(instance)) == instance, "")
    except Exception as error:
        return Step(action, False, repr(error))


def _with_both_names(by_name, by_alias):
    """Return a model's JSON with each field under its name and its alias, as old records in a topic may have it."""
    if isinstance(by_name, list):
        return list(map(_with_both_names, by_name, by_alias))
    if not isinstance(by_name, dict):
        return by_name
    items = list(map(_with_both_names, by_name.values(), by_alias.values()))
    return dict(zip(by_name, items, strict=True)) | dict(zip(by_alias, items, strict=True))
