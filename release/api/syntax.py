"""Prints types and signatures so that only what a caller can notice changes the text.

Aliases of the workspace and `Self` are expanded, type parameters are numbered, and lifetimes other
than `'static` are left out. A type of the workspace has its public path, or `_` if it has none.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from .workspace import Crate, Item, Json, Unreadable, Workspace, tagged


def _angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


def _named_parameters(generics: Json) -> list[Json]:
    """The type and const parameters. The compiler makes one of each `impl Trait` argument."""
    parameters = [one for one in generics["params"] if "lifetime" not in one["kind"]]
    return [one for one in parameters if not tagged(one["kind"])[1].get("is_synthetic")]


@dataclass(frozen=True)
class Printer:
    workspace: Workspace
    names: dict[Item, str]
    crate: Crate
    # What each parameter in scope, and `Self`, is printed as.
    scope: dict[str, str] = field(default_factory=dict)

    def within(self, generics: Json) -> Printer:
        first = len(self.scope.keys() - {"Self"})
        numbered = enumerate(_named_parameters(generics), first)
        return replace(self, scope=self.scope | {one["name"]: f"T{n}" for n, one in numbered})

    def with_self(self, text: str) -> Printer:
        return replace(self, scope=self.scope | {"Self": text})

    def type(self, type: Json | str) -> str:
        kind, inner = tagged(type)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic":
                return str(self.scope.get(inner, inner))
            case "primitive":
                return str(inner)
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' * (len(inner) == 1)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {self.type({'generic': inner['len']})}]"
            case "borrowed_ref":
                static = "'static " * (inner["lifetime"] == "'static")
                return f"&{static}{'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait":
                return f"impl {' + '.join(self.bounds(inner))}"
            case "dyn_trait":
                traits = sorted(self.path(one["trait"]) for one in inner["traits"])
                return f"dyn {' + '.join(traits)}"
            case "function_pointer":
                return f"{'unsafe ' * inner['header']['is_unsafe']}fn{self.signature(inner['sig'])}"
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}"
        raise Unreadable(f"a type of the kind {kind}")

    def path(self, path: Json) -> str:
        target = self.workspace.resolve(self.crate, path["id"])
        kind, given = tagged(path["args"] or "none")
        if kind == "angle_bracketed":
            arguments = self._arguments(given)
            suffix = _angled(arguments)
        elif kind == "parenthesized":
            arguments = []
            suffix = f"({', '.join(map(self.type, given['inputs']))}){self._output(given)}"
        else:
            arguments, suffix = [], ""
        if isinstance(target, str):
            return target + suffix
        if target.kind == "type_alias":
            return self._expand(target, arguments)
        return self.names.get(target, "_") + suffix

    def _arguments(self, given: Json) -> list[str]:
        texts = []
        for kind, argument in map(tagged, given["args"]):
            if kind == "type":
                texts.append(self.type(argument))
            elif kind == "const":
                texts.append(self.type({"generic": argument["value"] or argument["expr"]}))
        for constraint in given["constraints"]:
            kind, binding = tagged(constraint["binding"])
            if kind == "equality":
                texts.append(f"{constraint['name']} = {self.type(binding['type'])}")
            else:
                texts.append(f"{constraint['name']}: {' + '.join(self.bounds(binding))}")
        return texts

    def _expand(self, alias: Item, arguments: list[str]) -> str:
        inside = Printer(self.workspace, self.names, alias.crate, {})
        for number, parameter in enumerate(_named_parameters(alias.inner["generics"])):
            is_given = number < len(arguments)
            text = arguments[number] if is_given else inside._default(parameter)
            inside.scope[parameter["name"]] = text
        return inside.type(alias.inner["type"])

    def _default(self, parameter: Json) -> str:
        kind, inner = tagged(parameter["kind"])
        if inner["default"] is None:
            return ""
        return self.type(inner["default"]) if kind == "type" else str(inner["default"])

    def bounds(self, bounds: list[Json]) -> list[str]:
        texts = set()
        for kind, bound in map(tagged, bounds):
            if kind == "trait_bound":
                texts.add("?" * (bound["modifier"] == "maybe") + self.path(bound["trait"]))
            elif kind == "outlives" and bound == "'static":
                texts.add(bound)
        return sorted(texts)

    def parameters(self, generics: Json, *, lifetimes: bool = False) -> str:
        """Such as `<T0, T1 = u8>`. The lifetimes of a type count, because its users name them."""
        texts = ["'_" for one in generics["params"] if lifetimes and "lifetime" in one["kind"]]
        for parameter in _named_parameters(generics):
            kind, inner = tagged(parameter["kind"])
            text = self.scope[parameter["name"]]
            text += f": {self.type(inner['type'])}" if kind == "const" else ""
            default = self._default(parameter)
            texts.append(f"{text} = {default}" if default else text)
        return _angled(texts)

    def conditions(self, generics: Json) -> list[str]:
        """All bounds, whether they stand beside their parameters or after `where`."""
        bounded = [
            ({"generic": parameter["name"]}, tagged(parameter["kind"])[1].get("bounds", []))
            for parameter in _named_parameters(generics)
        ]
        for kind, predicate in map(tagged, generics["where_predicates"]):
            if kind == "bound_predicate":
                bounded.append((predicate["type"], predicate["bounds"]))
        return [f"{self.type(type)}: {one}" for type, all in bounded for one in self.bounds(all)]

    def signature(self, signature: Json) -> str:
        """The types of the arguments and of the result. Only the name `self` matters."""
        inputs = []
        for name, type in signature["inputs"]:
            if name == "self":
                inputs.append(self.with_self("self").type(type))
            else:
                inputs.append(self.type(type))
        return f"({', '.join(inputs)}){self._output(signature)}"

    def _output(self, signature: Json) -> str:
        text = self.type(signature["output"]) if signature["output"] else "()"
        return "" if text == "()" else f" -> {text}"


def where(conditions: list[str]) -> str:
    return f" where {', '.join(sorted(set(conditions)))}" if conditions else ""
