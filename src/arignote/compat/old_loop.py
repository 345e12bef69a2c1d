"""Detect legacy training loops, which call `replica.step()`, by analyzing the script's source.

Legacy and current loops may make identical calls until the first backward pass returns. At that
point a legacy loop needs the local gradient, perhaps to clip it, while a current loop needs the
average. So only the source can tell them apart in time. We track the result of `attach` through the
caller's file, and assume a current loop if we lose track of it. `Attached.step` reports a wrong
assumption.
"""

from __future__ import annotations

import ast
import linecache
import warnings
from collections import defaultdict
from collections.abc import Hashable, Iterator
from types import FrameType

from arignote.config.plugins import parse_python

_Function = ast.FunctionDef | ast.Lambda
_Ways = set[tuple[int | None, ...]]
"""The index paths from a value to the replica. () is the value itself, and None is any index."""
_MOVES = ast.stmt, ast.comprehension, ast.NamedExpr, ast.Dict, ast.Call
"""The AST nodes that may assign, store or pass a value."""
_DEEPEST = 3
"""How many containers may enclose the replica. Without a limit, `x = [x]` would never end."""


def calls_replica_step(caller: FrameType) -> bool:
    """Return whether the caller of `attach` calls `replica.step` instead of `optimizer.step`."""
    source = "".join(linecache.getlines(caller.f_code.co_filename, caller.f_globals))
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python has already shown these warnings.
            tree = parse_python(source)
        return _is_old(tree, caller)
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return False


def _is_old(tree: ast.AST, caller: FrameType) -> bool:
    nodes = list(ast.walk(tree))
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    here = [call for call in calls if call.lineno <= caller.f_lineno <= (call.end_lineno or 0)]
    # The script may have imported `attach` under another name.
    attaches = [call for call in here if _name(call.func) == "attach"] or here
    optimizers = {_name(argument) for call in attaches for argument in call.args[1:]}
    keywords = [keyword for call in attaches for keyword in call.keywords]
    optimizers |= {_name(keyword.value) for keyword in keywords if keyword.arg == "optimizer"}

    flow = _Flow(tree, attaches)
    steps = [node for node in nodes if isinstance(node, ast.Attribute) and node.attr == "step"]
    of_replica = {step for step in steps if () in flow.ways(step.value)}
    of_optimizer = {step for step in steps if _name(step.value) in optimizers - {""}}
    # Prefer the calling function's `step` calls, since other functions may hold unrelated loops.
    own_lines = {line for _, _, line in caller.f_code.co_lines()}
    all_steps = of_replica | of_optimizer
    deciding = {step for step in all_steps if step.lineno in own_lines} or all_steps
    return bool(deciding) and deciding.isdisjoint(of_optimizer)


class _Flow:
    """A data-flow analysis that tracks where a script stores the replica returned by `attach`.

    The order of statements is ignored. Attributes, string keys and functions are known only by
    their names, whatever object they belong to.
    """

    def __init__(self, tree: ast.AST, attaches: list[ast.Call]) -> None:
        self._attaches = attaches
        self._held: defaultdict[Hashable, _Ways] = defaultdict(set)
        self._scopes = dict(_with_scopes(tree, ()))
        self._locals: set[tuple[_Function, str]] = set()
        self._parameters: defaultdict[str, list[list[ast.AST]]] = defaultdict(list)
        """Maps the name of a function or class to the parameters of each of its definitions."""
        self._note_definitions()
        moves = [node for node in self._scopes if isinstance(node, _MOVES)]
        known = -1
        while known < (found := sum(map(len, self._held.values()))):
            known = found
            for node in moves:
                self._follow(node)

    def _note_definitions(self) -> None:
        outer: set[tuple[_Function, str]] = set()
        for node, scopes in self._scopes.items():
            is_stored = isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
            if scopes and (is_stored or isinstance(node, ast.arg)):
                self._locals.add((scopes[0], _name(node)))
            elif scopes and isinstance(node, ast.Global | ast.Nonlocal):
                outer |= {(scopes[0], name) for name in node.names}
            elif isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name != "__init__":
                self._parameters[node.name].append(_parameters(node))
        self._locals -= outer

    def _place(self, node: ast.AST) -> Hashable:
        """Return a key that identifies a variable, attribute or string subscript, or else None."""
        if isinstance(node, ast.Name | ast.arg):
            owners = (scope for scope in self._scopes[node] if (scope, _name(node)) in self._locals)
            return next(owners, None), _name(node)
        return _name(node) or None

    def ways(self, node: ast.AST | None) -> _Ways:
        """Return the index paths at which the value of an expression may contain the replica."""
        match node:
            case ast.Call():
                return {()} if node in self._attaches else self._ways_of_result(node)
            case ast.Name() | ast.Attribute() | ast.Subscript(slice=ast.Constant(value=str())):
                return self._held[self._place(node)]
            case ast.Subscript(slice=ast.Constant(value=int(index))):
                return _item(self.ways(node.value), index)
            case ast.Subscript():
                return _item(self.ways(node.value))
            case ast.Tuple() | ast.List():
                return _sequence([self.ways(element) for element in node.elts])
            case ast.ListComp() | ast.GeneratorExp():
                return _container(self.ways(node.elt))
            case ast.DictComp():
                return _container(self.ways(node.value))
            case ast.Dict():
                return _container(set().union(*map(self.ways, node.values)))
            case ast.IfExp():
                return self.ways(node.body) | self.ways(node.orelse)
        return set()

    def _ways_of_result(self, call: ast.Call) -> _Ways:
        match call:
            case ast.Call(func=ast.Name(id="zip")):
                return _container(_sequence([_item(self.ways(one)) for one in call.args]))
            case ast.Call(func=ast.Name(id="enumerate"), args=[items, *_]):
                return _container(_sequence([set(), _item(self.ways(items))]))
            case ast.Call(func=ast.Attribute(attr="values", value=mapping)):
                return self.ways(mapping)
        return self._held["result", _name(call.func)]

    def _follow(self, node: ast.AST) -> None:
        """Record where this statement or expression stores or passes the replica."""
        match node:
            case ast.Assign():
                for target in node.targets:
                    self._assign(target, self.ways(node.value))
            case ast.AnnAssign() | ast.NamedExpr():
                self._assign(node.target, self.ways(node.value))
            case ast.For() | ast.comprehension():
                self._assign(node.target, _item(self.ways(node.iter)))
            case ast.Return() if self._scopes[node]:
                function = self._scopes[node][0]
                self._held["result", _name(function)] |= self.ways(node.value)
            case ast.Dict():
                for key, value in zip(node.keys, node.values, strict=True):
                    if isinstance(key, ast.Constant):
                        self._held[key.value] |= self.ways(value)
            case ast.Call(func=ast.Attribute(attr="append", value=items), args=[item]):
                self._assign(items, _container(self.ways(item)))
            case ast.Call():
                self._pass_arguments(node)

    def _pass_arguments(self, call: ast.Call) -> None:
        by_keyword = {keyword.arg: keyword.value for keyword in call.keywords}
        definitions = self._parameters[_name(call.func)]
        for parameters in definitions:
            by_position = dict(zip(parameters, call.args, strict=False))
            for parameter in parameters:
                argument = by_position.get(parameter) or by_keyword.get(_name(parameter))
                self._assign(parameter, self.ways(argument))
        if not definitions:
            # `dict` and `SimpleNamespace` store a keyword argument under its name.
            for name, argument in by_keyword.items():
                self._held[name] |= self.ways(argument)

    def _assign(self, target: ast.AST, ways: _Ways) -> None:
        if isinstance(target, ast.Tuple | ast.List):
            for index, element in enumerate(target.elts):
                self._assign(element, _item(ways, index))
        elif (place := self._place(target)) is not None:
            self._held[place] |= ways
        elif isinstance(target, ast.Subscript):
            self._assign(target.value, _container(ways))


def _with_scopes(
    node: ast.AST, scopes: tuple[_Function, ...]
) -> Iterator[tuple[ast.AST, tuple[_Function, ...]]]:
    """Yield every node with the functions that enclose it, the innermost first."""
    yield node, scopes
    inner = (node, *scopes) if isinstance(node, _Function) else scopes
    for child in ast.iter_child_nodes(node):
        yield from _with_scopes(child, inner)


def _parameters(definition: ast.FunctionDef | ast.ClassDef) -> list[ast.AST]:
    """Return the AST nodes for the parameters of a function or class constructor, in order."""
    if isinstance(definition, ast.FunctionDef):
        declared = definition.args
        parameters = [*declared.posonlyargs, *declared.args, *declared.kwonlyargs]
        return [parameter for parameter in parameters if parameter.arg not in ("self", "cls")]
    for member in definition.body:
        if isinstance(member, ast.FunctionDef) and member.name == "__init__":
            return _parameters(member)
    # The arguments of a dataclass become its attributes.
    fields = [member.target for member in definition.body if isinstance(member, ast.AnnAssign)]
    return [ast.Attribute(field, _name(field), ast.Store()) for field in fields]


def _name(node: ast.AST) -> str:
    """Return the last name in an expression, such as `b` in `a.b`, or "" if there is none."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.arg(arg=name):
            return name
        case ast.FunctionDef(name=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name
    return ""


def _container(ways: _Ways, index: int | None = None) -> _Ways:
    return {(index, *way) for way in ways if len(way) < _DEEPEST}


def _sequence(elements: list[_Ways]) -> _Ways:
    return {way for index, ways in enumerate(elements) for way in _container(ways, index)}


def _item(ways: _Ways, index: int | None = None) -> _Ways:
    return {way[1:] for way in ways if way and (index is None or way[0] in (index, None))}
