"""The import contracts in ``.importlinter``."""

import configparser
from pathlib import Path


def layers_contract():
    parser = configparser.ConfigParser()
    parser.read(Path(__file__).parents[2] / ".importlinter", encoding="utf-8")
    return parser["importlinter:contract:layers"]
