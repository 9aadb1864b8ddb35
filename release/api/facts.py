"""Describes each public item by facts that a program may rely on, one line of text each.

A compatible change only adds facts. So where an addition would break a program, one fact names the
whole set: `exhaustive` has all variants of an enum, and `literal` all fields of a struct.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from .listing import Listing
from .syntax import Printer, where
from .workspace import Item, Json, Unreadable, Workspace, tagged

# Stable Rust cannot name these traits, and they differ between its versions.
UNSTABLE_TRAITS = {"std::marker::Freeze", "std::marker::UnsafeUnpin", "std::clone::TrivialClone"}
# A type of the workspace that has no public path.
UNNAMED = re.compile(r"\b_\b")


def describe(workspace: Workspace, crates: list[str], released: Listing | None = None) -> Listing:
    """The API of `crates`.

    An item is described under its shortest path, and its other paths refer to that. With
    `released`, it keeps the path that it has there, and new items are left out.
    """
    names: dict[Item, str] = {}
    for path, item in workspace.public_paths(crates):
        if isinstance(item, Item) and (released is None or released.defines(path)):
            names.setdefault(item, path)
    return _describe(workspace, crates, names)


def _describe(workspace: Workspace, crates: list[str], names: dict[Item, str]) -> Listing:
    listing = Listing()
    for path, item in workspace.public_paths(crates):
        if isinstance(item, str):
            listing.add(path, f"use {item}")
        elif item.kind == "module":
            listing.add(path, "mod")
        elif names.get(item) == path:
            listing.add(path, *_item(Printer(workspace, names, item.crate), item))
        elif item in names:
            listing.add(path, f"use {names[item]}")
    # A crate may implement its trait for a type of another one, so all crates are searched.
    for crate in workspace.crates.values():
        for item in crate.items(map(int, crate.index)):
            if item.kind == "impl" and not (
                item.inner["blanket_impl"] or item.inner["is_negative"]
            ):
                _add_impl(listing, Printer(workspace, names, crate), item)
    return listing


def promise(workspace: Workspace, crates: list[str], released: Listing) -> Listing:
    """The listing for a new release: what is documented, and the hidden items of `released`."""
    documented = workspace.without_hidden()

    # A released item keeps its path, so that its facts can be compared with the released ones.
    paths = [pair for pair in workspace.public_paths(crates) if released.defines(pair[0])]
    names: dict[Item, str] = {}
    for path, item in paths + documented.public_paths(crates):
        if isinstance(item, Item):
            names.setdefault(item, path)

    listing = _describe(documented, crates, names)
    for subject, facts in _describe(workspace, crates, names).facts.items():
        if kept := facts & released.facts.get(subject, set()):
            listing.add(subject, *kept)
    return listing


def _item(printer: Printer, item: Item) -> Iterator[str]:
    match item.kind:
        case "function":
            yield from _member(printer, item, [], name="")
        case "constant":
            yield f"const: {printer.type(item.inner['type'])}"
        case "static":
            yield f"static{' mut' * item.inner['is_mutable']}: {printer.type(item.inner['type'])}"
        case "macro" | "proc_macro" | "variant":
            yield item.kind
        case "struct" | "enum" | "trait" | "type_alias":
            yield from _type(printer.within(item.inner["generics"]), item)
        case _:
            raise Unreadable(f"{item.name} is of the kind {item.kind}")


def _type(printer: Printer, item: Item) -> Iterator[str]:
    generics = item.inner["generics"]
    head = printer.parameters(generics, lifetimes=True) + where(printer.conditions(generics))
    if "repr" in item.attributes:
        values = item.attributes["repr"].items()
        yield f"repr({', '.join(f'{name}={value}' for name, value in values if value)})"
    if item.kind == "type_alias":
        yield f"type{head} = {printer.type(item.inner['type'])}"
    elif item.kind == "trait":
        yield f"{'unsafe ' * item.inner['is_unsafe']}trait{head}"
        yield from _trait(printer, item)
    else:
        yield item.kind + head
        printer = printer.with_self(printer.names[item])
        yield from _fields(printer, item, "") if item.kind == "struct" else _variants(printer, item)


def _fields(printer: Printer, item: Item, prefix: str) -> Iterator[str]:
    """The fields of a struct or of a variant."""
    shape, content = tagged(item.inner["kind"])
    ids = content["fields"] if isinstance(content, dict) else content or []
    fields = item.crate.items(ids)
    for field in fields:
        yield f"field {prefix}{field.name}: {printer.type(field.inner)}"
    has_private = content["has_stripped_fields"] if isinstance(content, dict) else None in ids
    if not has_private and "non_exhaustive" not in item.attributes:
        names = ", ".join(field.name for field in fields)
        literal = "" if content is None else f"({names})" if shape == "tuple" else f" {{ {names} }}"
        yield f"literal {prefix.removesuffix('.') or 'Self'}{literal}"


def _variants(printer: Printer, enum: Item) -> Iterator[str]:
    variants = enum.crate.items(enum.inner["variants"])
    if "non_exhaustive" not in enum.attributes:
        yield f"exhaustive {{ {', '.join(variant.name for variant in variants)} }}"
    # `as` turns the variants of an enum without fields into their numbers.
    has_numbers = all(variant.inner["kind"] == "plain" for variant in variants)
    number = -1
    for variant in variants:
        given = variant.inner["discriminant"]
        number = int(given["value"]) if given else number + 1
        yield f"variant {variant.name}"
        if has_numbers:
            yield f"discriminant {variant.name} = {number}"
        yield from _fields(printer, variant, f"{variant.name}.")


def _trait(printer: Printer, trait: Item) -> Iterator[str]:
    if trait.inner["is_dyn_compatible"]:
        yield "dyn compatible"
    supertraits = printer.bounds(trait.inner["bounds"])
    yield from (f"supertrait {name}" for name in supertraits if name != "_")
    # With a supertrait that has no public path, the trait is sealed.
    if "_" not in supertraits:
        yield "implementable"
        yield from (f"requires {name}" for name in supertraits)
    for member in trait.crate.items(trait.inner["items"]):
        yield from _member(printer, member, [], member.name)
        has_default = member.inner[DEFAULTS[member.kind]]
        if "_" not in supertraits and not has_default:
            yield f"requires {member.name}"


# The field that tells whether a member of a trait has a default.
DEFAULTS = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}


def _member(printer: Printer, item: Item, conditions: list[str], name: str) -> Iterator[str]:
    """A function, or an associated constant or type. `conditions` are the bounds of its `impl`."""
    inner: Json = item.inner
    if item.kind == "assoc_const":
        yield f"const {name}: {printer.type(inner['type'])}{where(conditions)}"
        return
    printer = printer.within(inner["generics"])
    head = name + printer.parameters(inner["generics"])
    tail = where(conditions + printer.conditions(inner["generics"]))
    if item.kind == "assoc_type":
        bounds = " + ".join(printer.bounds(inner["bounds"]))
        yield f"type {head}{f': {bounds}' if bounds else ''}{tail}"
        return
    words = "async " * inner["header"]["is_async"] + "unsafe " * inner["header"]["is_unsafe"]
    yield f"{words}fn {head}{printer.signature(inner['sig'])}{tail}"
    if inner["header"]["is_const"]:
        yield f"const fn {name}".strip()


def _add_impl(listing: Listing, printer: Printer, impl: Item) -> None:
    inner: Json = impl.inner
    printer = printer.within(inner["generics"])
    type, conditions = printer.type(inner["for"]), printer.conditions(inner["generics"])
    trait = printer.with_self(type).path(inner["trait"]) if inner["trait"] else ""
    if UNNAMED.search(f"{type} {trait}") or trait in UNSTABLE_TRAITS:
        return
    printer = printer.with_self(type)
    members = impl.crate.items(inner["items"])
    if not trait:
        for member in members:
            if printer.workspace.shows(impl) and printer.workspace.shows(member):
                listing.add(type, *_member(printer, member, conditions, member.name))
        return
    types = [one for one in members if one.kind == "assoc_type"]
    bound = sorted(f"{one.name} = {printer.type(one.inner['type'])}" for one in types)
    listing.add(type, f"impl {trait}{where(conditions)}" + "".join(f"; {one}" for one in bound))
