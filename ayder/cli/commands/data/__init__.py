"""Commands that read and write records, topics, groups, queues, schemas and KV keys."""
