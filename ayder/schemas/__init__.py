"""Payload codecs (JSON, Avro, Protobuf), the schema registry, and schema validation of produced records.

``decoding`` defines the codec interface, and ``codecs`` builds the codec that a query asks for. ``registry`` stores versioned
schemas in the KV store, and ``value_check`` uses them to validate records before they are appended.

Terms used throughout the package:

* The *writer's* schema is the one that a value was encoded with, and the *reader's* is the one that it is decoded to.
* A *plain* value is a decoded value in JSON's data model: a dict, list, string, number, boolean or ``None``.
* A *framed* value starts with a Confluent header, which holds the id of its writer's schema (``confluent``).
* A *subject* is a name in the registry, with its numbered versions (``subjects``).
"""
