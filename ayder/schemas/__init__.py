"""Payload codecs (JSON, Avro, Protobuf), the schema registry, and the check of values at produce."""
