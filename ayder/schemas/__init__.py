"""Payload codecs (JSON, Avro, Protobuf), the schema registry, and schema validation of produced records.

``decoding`` defines the codec interface, and ``codecs`` builds the codec that a query asks for. ``registry`` stores versioned
schemas in the KV store, and ``value_check`` uses them to validate records before they are appended.
"""
