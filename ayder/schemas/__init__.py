"""Payload codecs (JSON, Avro, Protobuf), the schema registry, and schema validation of produced records.

Read ``decoding.py`` first, which defines the codec interface. ``codecs.py`` builds the codec that a request asks for, and
``registry.py`` stores versioned schemas in the KV store. ``change_warnings.py`` warns of versions that would misread records.

* ``avro/`` and ``protobuf/`` each implement one format. The other modules are what both share.
* ``versions/`` compares the versions of a schema.
* ``topics/`` validates, converts and decodes the values of a topic that has a schema.

Terms used throughout the package:

* The *writer's* schema is the one that a value was encoded with, and the *reader's* is the one that it is decoded to.
* A *plain* value is a decoded value in JSON's data model: a dict, list, string, number, boolean or ``None``.
* A *framed* value starts with a Confluent header, which holds the id of its writer's schema (``confluent.py``).
* A *subject* is a name in the registry, with its numbered versions (``versions/subjects.py``).
"""
