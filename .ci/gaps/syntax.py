"""Parses the library, and tells its product code from its tests."""

import pathlib
import re

import tree_sitter
import tree_sitter_rust

PARSER = tree_sitter.Parser(tree_sitter.Language(tree_sitter_rust.language()))
TEST_FILE = re.compile(r"/tests?(/|\.rs)|/(schedules|fuzz|cases)\.rs")
NOT_IN_PRODUCT = re.compile(r'#\[(test|cfg\((all\()?(test|not\(feature|logstead_|feature = "testing))')
CONSTANTS = {"const_item", "static_item", "array_type"}


def is_test_file(file):
    return TEST_FILE.search(file) is not None


def text(node):
    return node.text.decode()


def lines_of(node):
    return range(node.start_point.row + 1, node.end_point.row + 2)


def without_comments(node):
    return [child for child in node.named_children if child.type != "line_comment"]


def is_constant(node):
    modifiers = [text(child) for child in node.children if child.type == "function_modifiers"]
    return node.type in CONSTANTS or any("const" in modifier for modifier in modifiers)


def product_nodes(file):
    """Yields the nodes of the code that runs in the product, without that which the compiler evaluates."""
    yield from nodes_below(PARSER.parse(pathlib.Path(file).read_bytes()).root_node)


def nodes_below(node):
    is_excluded = False
    for child in without_comments(node):
        if child.type == "attribute_item":
            is_excluded |= NOT_IN_PRODUCT.match(text(child)) is not None
            continue
        if not is_excluded and not is_constant(child):
            yield child
            yield from nodes_below(child)
        is_excluded = False


def function_around(node):
    """Returns the innermost function that has this node, or `None`."""
    while node is not None and node.type != "function_item":
        node = node.parent
    return node


def name_of(function):
    return text(function.child_by_field_name("name"))
