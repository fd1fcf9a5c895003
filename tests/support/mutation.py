"""Run mutmut's command line with additional mutations, each of which leaves something out. `make mutants` uses it.

mutmut changes operators and constants, but it deletes no statement, and has no setting for new mutations. This module
therefore extends its internal list `mutation_operators`, and the Makefile pins its version.
"""

from collections.abc import Iterator

import libcst as cst
from libcst import matchers
from mutmut.__main__ import cli
from mutmut.mutation.mutators import mutation_operators

# Deleting the assignment of a local variable would nearly always raise a NameError.
STORED = matchers.Attribute() | matchers.Subscript()
HAS_EFFECT = (
    matchers.Expr(matchers.Call() | matchers.Await())
    | matchers.Assign(
        [matchers.AssignTarget(STORED | matchers.Tuple([matchers.AtLeastN(matchers.Element(STORED), n=1)]))]
    )
    | matchers.AugAssign()
    | matchers.Del()
    | matchers.Raise()
)


def delete_statement(node: cst.BaseSmallStatement) -> Iterator[cst.CSTNode]:
    if matchers.matches(node, HAS_EFFECT):
        yield cst.Pass()


def skip_branch(node: cst.If) -> Iterator[cst.CSTNode]:
    yield node.with_changes(test=cst.Name("False"))


def delete_operand(node: cst.BooleanOperation) -> Iterator[cst.CSTNode]:
    for kept in (node.left, node.right):
        yield kept.with_changes(lpar=[cst.LeftParen()], rpar=[cst.RightParen()])


def delete_element(node: cst.List | cst.Tuple) -> Iterator[cst.CSTNode]:
    """Delete each element of a list in turn, because the cores return their actions in lists."""
    for deleted in node.elements:
        yield node.with_changes(elements=[element for element in node.elements if element is not deleted])


def delete_compared_field(node: cst.Comparison) -> Iterator[cst.CSTNode]:
    """Delete each pair of fields in turn from a comparison of two tuples."""
    target = node.comparisons[0]
    if isinstance(node.left, cst.Tuple) and isinstance(target.comparator, cst.Tuple):
        for left, right in zip(delete_element(node.left), delete_element(target.comparator), strict=False):
            yield node.with_changes(left=left, comparisons=[target.with_changes(comparator=right)])


def stop_after_first(node: cst.For | cst.CompFor) -> Iterator[cst.CSTNode]:
    if not node.asynchronous:
        yield node.with_changes(iter=cst.parse_expression(f"list(({cst.Module([]).code_for_node(node.iter)}))[:1]"))


mutation_operators += [
    (cst.BaseSmallStatement, "omission", delete_statement),
    (cst.If, "omission", skip_branch),
    (cst.BooleanOperation, "omission", delete_operand),
    (cst.List, "omission", delete_element),
    (cst.Comparison, "omission", delete_compared_field),
    (cst.For | cst.CompFor, "omission", stop_after_first),
]

if __name__ == "__main__":
    cli()
