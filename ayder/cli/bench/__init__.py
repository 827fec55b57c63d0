"""``ayder bench``: a load generator that checks what it wrote."""
