"""Builds the options of a storage plug-in, which declares them as the fields of an attrs class.

A field that has the name of a setting in the plug-in's section, ``[storage]`` or ``[kv]``, gets that setting's value. The other
fields are the plug-in's own, and are set in the section's table ``options``. ``loading.py`` cannot check those, because it does
not import plug-ins. They may be secrets, so no message from here shows a value.
"""

from collections.abc import Mapping
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import attrs

from ayder.config.declaration import InvalidValue
from ayder.config.loading import CONVERTER, LISTS_OF_TEXT, ConfigError, UnparsedText, read_text
from ayder.config.settings import KvConfig, StorageConfig


def make_options(options_class: type[Any] | None, values: Mapping[str, Any]) -> Any:
    """Return an instance of ``options_class`` with those of the ``values`` that it declares, or ``None`` without a class."""
    if options_class is None:
        return None
    fields = attrs.fields_dict(options_class)
    return options_class(**{name: value for name, value in values.items() if name in fields})


def plug_in_options(options_class: type[Any] | None, section_name: str, section: StorageConfig | KvConfig) -> Any:
    """Return the options that a section of the settings gives a plug-in. Raises ``ConfigError`` with all errors found."""
    values = attrs.asdict(section, recurse=False)
    given = values.pop("options")
    fields = () if options_class is None else attrs.fields(options_class)
    own_fields = {field.name: field for field in fields if field.init and field.name not in values}

    problems = {}
    for name in sorted(given.keys() - own_fields.keys()):
        if name in values:
            problems[name] = f"no such option; did you mean {section_name}.{name}?"
        else:
            problems[name] = f"no such option; this backend has {', '.join(own_fields) or 'none'}"
    for name, field in own_fields.items():
        if name in given:
            try:
                values[name] = _converted(given[name], get_type_hints(options_class).get(name, Any))
            except InvalidValue as invalid:
                problems[name] = invalid.problem
            except NameError as error:  # such as a class that is imported only for type checkers
                problems[name] = f"cannot be read, because an annotation of the plug-in's options cannot be resolved: {error}"
        elif field.default is attrs.NOTHING:
            problems[name] = "is missing"
    if problems:
        raise ConfigError([f"{section_name}.options.{name}: {problem}" for name, problem in problems.items()])

    try:
        return make_options(options_class, values)
    except (TypeError, ValueError) as error:  # from the plug-in's validators. Those of attrs add arguments after the message.
        message = error.args[0] if error.args else "is invalid"
        raise ConfigError([f"{section_name}.options: {message}"]) from error


def _converted(value: Any, kind: Any) -> Any:
    """Return ``value`` as type ``kind``, or raise ``InvalidValue``."""
    if get_origin(kind) in (Union, UnionType) and get_args(kind)[1:] == (NoneType,):  # TOML cannot express None
        kind = get_args(kind)[0]
    if isinstance(value, UnparsedText):
        needs_parsing = kind in (bool, int, float, LISTS_OF_TEXT) or get_origin(kind) in (list, tuple, dict)
        value = read_text(kind, value.text) if needs_parsing else value.text
    try:
        return CONVERTER.structure(value, kind)
    except InvalidValue:
        raise
    except Exception as error:  # cattrs passes on whatever the type's constructor raises
        raise InvalidValue(f"expected a value of type {kind},", value) from error
