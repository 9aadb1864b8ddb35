"""Each kind of break is found in a small crate, and compatible changes are not. Needs rustdoc."""

import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from .facts import describe, promise
from .listing import Listing, breaks
from .workspace import Workspace

# In a case, `[[old|new]]` marks what differs between the release and the current source.
CHANGE = re.compile(r"\[\[(.*?)\|(.*?)\]\]")
SEAL = "mod private { pub trait Seal {} }"

# Each source, with a part of its report.
BREAKS = {
    "[[pub|]] fn f() {}": "f: is gone",
    "pub fn f() {} [[pub use f as g;|]]": "g: is gone",
    "[[pub|]] mod m {}": "m: is gone",
    "[[#[macro_export]|]] macro_rules! m { () => {} } [[pub use m;|]]": "m: is gone",
    "pub [[struct|enum]] S {}": "lost `struct`",
    "pub fn f(a: [[u8|u16]]) {}": "lost `fn (u8)`",
    "pub fn f([[|a: u8]]) {}": "lost `fn ()`",
    "pub fn f() -> Option<[[u8|u16]]> { None }": "lost `fn () -> std::option::Option<u8>`",
    "pub fn f(a: &[[|'static]] str) {}": "lost `fn (&str)`",
    "pub fn f(a: impl Fn([[u8|u16]])) {}": "lost `fn (impl std::ops::Fn(u8))`",
    "pub fn f(a: Box<dyn Fn()[[| + Send]]>) {}": "lost `fn (",
    "pub fn f<T: Clone[[| + Send]]>() {}": "lost `fn <T0>() where T0: std::clone::Clone`",
    "pub fn f<T[[|, U]]>() {}": "lost `fn <T0>()`",
    "pub [[|unsafe]] fn f() {}": "lost `fn ()`",
    "pub [[async|]] fn f() {}": "lost `async fn ()`",
    "pub [[const|]] fn f() {}": "lost `const fn`",
    "#[doc(hidden)] pub fn f(a: [[u8|u16]]) {}": "lost `fn (u8)`",
    "pub type A<T> = Result<T, [[u8|u16]]>;": "lost `type<T0>",
    "mod m { pub type A = [[u8|u16]]; } pub fn f(a: m::A) {}": "lost `fn (u8)`",
    "pub const C: [[u8|u16]] = 0;": "lost `const: u8`",
    "pub static [[|mut]] S: u8 = 0;": "lost `static: u8`",
    "pub struct S { pub a: [[u8|u16]] }": "lost `field a: u8`",
    "pub struct S { [[pub|]] a: u8, b: u8 }": "lost `field a: u8`",
    "pub struct S { pub a: u8, [[|pub b: u8]] }": "lost `literal Self { a }`",
    "pub struct S { pub a: u8, [[|b: u8]] }": "lost `literal Self { a }`",
    "pub struct S(pub u8, [[|u8]]);": "lost `literal Self(0)`",
    "pub struct S[[;| {}]]": "lost `literal Self`",
    "[[|#[non_exhaustive] ]]pub struct S;": "lost `literal Self`",
    "pub struct S[[(&'static u8)|<'a>(&'a u8)]];": "lost `struct`",
    "[[#[repr(C)] |]]pub struct S(u8);": "lost `repr",
    "#[derive([[Clone|]])] pub struct S;": "lost `impl std::clone::Clone`",
    "pub struct S([[u8|std::rc::Rc<u8>]]);": "lost `impl std::marker::Send`",
    "pub struct S<T>(T, [[|std::cell::Cell<u8>]]);": "lost `impl std::marker::Sync where",
    "pub struct S([[u8|std::marker::PhantomPinned]]);": "lost `impl std::marker::Unpin`",
    "pub struct S([[u8|&'static mut u8]]);": "lost `impl std::panic::UnwindSafe`",
    "pub enum E { A, [[|B]] }": "lost `exhaustive { A }`",
    "[[|#[non_exhaustive] ]]pub enum E { A }": "lost `exhaustive { A }`",
    "pub enum E { A(u8, [[|u8]]) }": "lost `literal A(0)`",
    "pub enum E { A { a: u8, [[|b: u8]] } }": "lost `literal A { a }`",
    "#[non_exhaustive] pub enum E { A, [[B|]] }": "lost `variant B`",
    "#[non_exhaustive] pub enum E { [[|B,]] A }": "lost `discriminant A = 0`",
    "pub struct S; impl S { [[pub|]] const C: u8 = 0; }": "lost `const C: u8`",
    "pub struct S; impl S { pub fn f(&[[|mut]] self) {} }": "lost `fn f(&self)`",
    "pub struct S<T>(T); impl<T[[|: Copy]]> S<T> { pub fn f() {} }": "lost `fn f()`",
    "pub trait T { type A; } impl T for u8 { type A = [[u8|u16]]; }": "; A = u8`",
    "pub trait T {} impl T for [[u8|u16]] {}": "u8: lost `impl",
    "pub trait T { [[|fn f(&self);]] }": "now `requires f`",
    "pub trait T { [[|type A;]] }": "now `requires A`",
    "pub trait T { type A[[|: Send]]; }": "lost `type A`",
    "pub trait T { fn f(&self)[[ {}|;]] }": "now `requires f`",
    "pub trait T { [[fn f(&self) {}|]] }": "lost `fn f(&self)`",
    "pub trait T { [[|fn f<A>(&self) {}]] }": "lost `dyn compatible`",
    "pub trait T[[|: Send]] {}": "now `requires std::marker::Send`",
    "pub trait T[[: Send|]] {}": "lost `supertrait std::marker::Send`",
    "pub [[|unsafe]] trait T {}": "lost `trait`",
    SEAL + " pub trait T[[|: private::Seal]] {}": "lost `implementable`",
}

COMPATIBLE = [
    "[[|pub fn f() {} pub struct S;]]",
    "pub mod m { pub struct S; } pub fn f(a: m::S) {} [[|pub use m::S;]]",
    "mod m { pub struct S; } pub fn f(a: m::S) {} [[|pub use m::S;]]",
    "pub struct [[Old;|New; pub use New as Old;]] pub fn f(a: Old) {}",
    "#[non_exhaustive] pub struct S { pub a: u8, [[|pub b: u8]] }",
    "pub struct S { a: [[u8|u16, b: u8]] }",
    "#[non_exhaustive] pub enum E { A, [[|B]] }",
    "#[derive([[|Clone]])] pub struct S;",
    "pub fn f[[<T: Clone>(a: T)|<U>(b: U) where U: Clone]] {}",
    "pub type A<T = u8> = Option<T>; pub fn f(a: [[A|Option<u8>]]) {}",
    "pub struct S; impl S { pub fn f() -> [[S|Self]] { S } }",
    "[[pub|#[doc(hidden)] #[deprecated] pub const]] fn f() {}",
    "pub trait T { fn f(&self)[[;| {} fn g(&self) {}]] }",
    SEAL + " pub trait T: private::Seal { [[|fn f(&self);]] }",
]

CASES = [*BREAKS, *COMPATIBLE]


def source(side):
    """A module for each case, as it was released (1) or as it is now (2)."""
    texts = [CHANGE.sub(lambda change: change[side], case) for case in CASES]
    return "".join(f"pub mod case_{number}_ {{ {text} }}\n" for number, text in enumerate(texts))


def workspace(toy, inner=None):
    """Documents the crate `toy`, which may use a crate `inner`."""
    with tempfile.TemporaryDirectory() as folder:

        def run(program, name, text, *options):
            line = [program, "-", "--edition=2024", "--crate-type=lib", f"--crate-name={name}"]
            line += ["--cap-lints=allow", "-L.", "--out-dir=.", *options]
            env = os.environ | {"RUSTC_BOOTSTRAP": "1"}
            subprocess.run(line, input=text.encode(), cwd=folder, env=env, check=True, timeout=600)

        as_json = ["-Zunstable-options", "--output-format=json", "--document-hidden-items"]
        if inner:
            run("rustc", "inner", inner, "--emit=metadata")
            run("rustdoc", "inner", inner, *as_json)
        run("rustdoc", "toy", toy, *as_json, *["--extern=inner"] * bool(inner))
        return Workspace(Path(folder).glob("*.json"))


class Breaks(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.released = Listing.parse(str(describe(workspace(source(1)), ["toy"])))

    def check(self, current):
        found = list(breaks(self.released, describe(current, ["toy"], self.released)))
        for number, case in enumerate(CASES):
            report = "\n".join(text for text in found if f"case_{number}_" in text)
            with self.subTest(case):
                if case in BREAKS:
                    self.assertIn(BREAKS[case], report)
                else:
                    self.assertEqual(report, "")

    def test_only_the_breaks_are_reported(self):
        self.check(workspace(source(2)))

    def test_items_are_followed_into_a_private_module_of_another_crate(self):
        inner = f"mod private {{ {source(2)} }} pub use private::*;"
        self.check(workspace("pub use inner::*;", inner))

    def test_a_move_into_another_crate_is_no_break(self):
        modules = ", ".join(f"case_{number}_" for number in range(len(CASES)))
        moved = workspace(f"pub use inner::{{{modules}}}; pub use inner::m;", source(1))
        self.assertEqual(list(breaks(self.released, describe(moved, ["toy"], self.released))), [])


class Promises(unittest.TestCase):
    def test_hidden_items_are_promised_only_if_an_earlier_release_has_promised_them(self):
        old = """#[doc(hidden)] pub fn old() {}
            pub struct S; impl S { #[doc(hidden)] pub fn old() {} }"""
        documented = "pub fn shown() {} impl S { pub fn shown() {} }"
        hidden = """#[doc(hidden)] pub mod inner { pub struct T; }
            #[doc(hidden)] pub use shown as alias;
            impl S { #[doc(hidden)] pub fn new() {} }"""
        released = describe(workspace(old), ["toy"])

        promised = promise(workspace(old + documented + hidden), ["toy"], released)

        self.assertEqual(str(promised), str(describe(workspace(old + documented), ["toy"])))
