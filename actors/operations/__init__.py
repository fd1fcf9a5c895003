"""Operations that change a running cluster without stopping it. They run in the process of their command."""
