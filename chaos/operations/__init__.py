"""The `operations` drill: a seeded sequence of operator commands on a temporary cluster, checked after each step."""
