"""Finds the places for faults in the core, and plants them behind a switch. All lines keep their numbers."""

import dataclasses
import pathlib
import re

import syntax
from syntax import text

LOGS = """
    client disk/atomic.rs format/segment
    log/append log/compact log/flush log/journal log/producers log/read log/recovery log/retention
    features/events/aggregate.rs features/events/append.rs features/events/commit.rs features/events/heads.rs
    features/events/subscription features/events/view
""".split()
STORE = """
    store/open.rs store/startup.rs store/journal.rs store/dirs.rs store/meta.rs store/stop_mark.rs store/topics.rs
    store/partitions.rs topic
    store/checkpoint store/closed.rs store/archivers ops/archive features/timers
    features/encryption format/cipher log/encrypted store/key_rotation.rs
""".split()
POOLS = ["features/pool", "features/handlers", "features/events/process"]
STREAMS = ["features/stream", "ops/inbox", "store/inbox.rs"]
PARTS = {"logs": LOGS, "store": STORE, "pools": POOLS, "streams": STREAMS}
# The functions that sync and return `Result<()>`.
SYNCS = """
    sync sync_aborted sync_above sync_all sync_below sync_changes sync_data sync_dir sync_for_reuse sync_index
    sync_journaled sync_logs sync_name sync_offset_index sync_or_evict sync_root
    sync_to sync_truncation sync_truncations sync_unproven
""".split()
WAKE = re.compile(r"(notify|wake|unpark)(_\w+)?")
OFFSET = re.compile(r"offset|end|base|last|start|next|position|version|first", re.IGNORECASE)
JUMPS = {"return_expression", "continue_expression", "break_expression"}
OTHER_BOUNDARY = {"<": "<=", "<=": "<", ">": ">=", ">=": ">"}


@dataclasses.dataclass
class Edit:
    """Replaces a range of bytes. In the code, `STRIKES(` becomes the call of the fault's switch."""

    start: int
    end: int
    code: str
    is_closing: bool = False


@dataclasses.dataclass(eq=False)
class Fault:
    file: str
    node: object
    kind: str
    description: str
    edits: list

    def __str__(self):
        function = syntax.name_of(syntax.function_around(self.node))
        return f"{self.file}:{syntax.lines_of(self.node).start}\t{function}\t{' '.join(self.description.split())}"


def before(node, code):
    return Edit(node.start_byte, node.start_byte, code)


def after(node, code):
    return Edit(node.end_byte, node.end_byte, code, is_closing=True)


def instead_of(node, code):
    return Edit(node.start_byte, node.end_byte, code)


def callee(call):
    """Returns the name of the called function, and the receiver if it is a method."""
    function = call.child_by_field_name("function")
    if function.type == "field_expression":
        return text(function.child_by_field_name("field")), function.child_by_field_name("value")
    return text(function).split("::")[-1], None


def in_call(call):
    name, receiver = callee(call)
    # With an argument, `sync` returns the end of the log.
    if name not in SYNCS or name == "sync" and text(call.child_by_field_name("arguments")) != "()":
        return
    skip = "if STRIKES(true) { Ok(()) } else { "
    edits = [before(call, "(" + skip), after(call, " })")]
    if receiver is not None and "(" in text(receiver):
        # The receiver can create a file, which must still happen.
        edits = [before(call, "(match &"), after(receiver, " { file__ => " + skip + "file__"), after(call, " } })")]
    yield "sync", f"skip `{text(call)}`", edits


def in_binary(node):
    left, operator, right = map(node.child_by_field_name, ["left", "operator", "right"])
    sign = text(operator)
    if sign in OTHER_BOUNDARY:
        comparison = f")) {{ (a__, b__) => (*a__ {sign} *b__) ^ STRIKES(*a__ <= *b__ && *a__ >= *b__) }})"
        edits = [before(node, "(match (&("), instead_of(operator, "), &("), after(node, comparison)]
        yield "boundary", f"`{OTHER_BOUNDARY[sign]}` in `{text(node)}`", edits
    elif sign in ("+", "-") and text(right) == "1" and OFFSET.search(text(left)):
        yield "off-by-one", f"no `{sign} 1` in `{text(node)}`", [instead_of(right, "(if STRIKES(true) { 0 } else { 1 })")]


def in_if(node):
    body = syntax.without_comments(node.child_by_field_name("consequence"))
    if not body or node.child_by_field_name("alternative") is not None:
        return
    last = body[-1].named_children[0] if body[-1].type == "expression_statement" else body[-1]
    if last.type not in JUMPS:
        return
    condition = node.child_by_field_name("condition")
    edits = [after(condition, " && !STRIKES(true)")]
    if condition.type not in ("let_condition", "let_chain"):
        edits = [before(condition, "("), after(condition, ") && !STRIKES(true)")]
    yield "guard", f"never taken: `if {text(condition)}`", edits


def in_statement(statement):
    expression = statement.named_children[0]
    if expression.type == "try_expression":
        arms = ") { result__ if STRIKES(result__.is_err()) => {} result__ => { result__?; } }"
        edits = [before(expression, "match ("), instead_of(expression.children[-1], arms)]
        yield "error", f"swallow the error of `{text(expression.children[0])}`", edits
    elif expression.type == "call_expression" and WAKE.fullmatch(callee(expression)[0]):
        edits = [before(expression, "if !STRIKES(true) { "), after(expression, "; }")]
        yield "wake", f"leave out `{text(expression)}`", edits


FINDERS = {
    "call_expression": in_call,
    "binary_expression": in_binary,
    "if_expression": in_if,
    "expression_statement": in_statement,
}


def files_of(part):
    for name in part:
        path = pathlib.Path("src", name)
        if not path.exists():
            raise SystemExit(f"{path} does not exist: update PARTS in {__file__}")
        files = sorted(path.rglob("*.rs")) if path.is_dir() else [path]
        yield from (str(file) for file in files if not syntax.is_test_file(str(file)))


def find_all():
    faults = []
    for file in files_of(LOGS + STORE + POOLS + STREAMS):
        for node in syntax.product_nodes(file):
            if node.type in FINDERS and syntax.function_around(node) is not None:
                faults += [Fault(file, node, *found) for found in FINDERS[node.type](node)]
    renamed = set(SYNCS) - {callee(fault.node)[0] for fault in faults if fault.kind == "sync"}
    if renamed:
        raise SystemExit(f"the core does not call {sorted(renamed)}: update SYNCS in {__file__}")
    return faults


def plant(sources, faults):
    """Returns the files of `src/` with these faults. The number of a fault is its index."""
    planted = dict(sources)
    edits = []
    for number, fault in enumerate(faults):
        size = fault.node.end_byte - fault.node.start_byte
        for edit in fault.edits:
            # At one position, the inner nodes close first and open last.
            nesting = (0, size) if edit.is_closing else (1, -size)
            code = edit.code.replace("STRIKES(", f"crate::planted::strikes({number}, ")
            edits.append((fault.file, edit.start, nesting, edit.end, code.encode()))
    for file, start, _, end, code in sorted(edits, reverse=True):
        planted[file] = planted[file][:start] + code + planted[file][end:]
    switch = pathlib.Path(__file__).with_name("switch.rs").read_text(encoding="utf-8")
    planted["src/planted.rs"] = f"{switch}\nconst FAULTS: usize = {len(faults)};\n".encode()
    planted["src/lib.rs"] += b"mod planted;\n"
    return planted
