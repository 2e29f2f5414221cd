"""A small Django application with an initial schema and a later migration."""
