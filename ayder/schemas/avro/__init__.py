"""Avro: validation of schemas, decoding of payloads, schema resolution."""
