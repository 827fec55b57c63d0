"""Authorization of routes: the scope that each requires, a cache of accepted checks, and what is open without a token."""
