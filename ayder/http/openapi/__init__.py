"""Generates the OpenAPI document from the route table."""
