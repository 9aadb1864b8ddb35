//! The [`Operation`] trait, and the macro [`operation!`] that declares an operation.
//!
//! A request travels as [`Arguments`]. The client encodes an operation into them, and the server
//! decodes them and runs the handler. This module is independent of the transport.
//!
//! ```text
//! GetKey ─encode─> Arguments ─ ... ─> Incoming ─decode─> GetKey ─handler─> Item ─> Reply
//! ```

mod arguments;
mod call;
mod entry;
mod head;
mod headers;
mod readable;
mod reply;
mod rights;
mod route;
mod transfer;

use serde_json::Value;

pub(crate) use arguments::{Arguments, Body, JsonBody, Name};
pub use call::Scope;
pub(crate) use call::{Call, Caller, Context, FromContext};
pub(crate) use entry::{Entry, Incoming, Refusal};
pub(crate) use head::{Cursor, Head, HeadBuilder};
pub(crate) use headers::Headers;
pub(crate) use readable::{Kind, Readable, unreadable};
pub use reply::Streamed;
pub(crate) use reply::{Answer, KEEP_ALIVE, Reply, Resumable, StreamItem};
pub(crate) use rights::{Authority, Needs, Origin};
pub(crate) use route::{Route, describe_parameter};
pub(crate) use transfer::drain;
pub use transfer::{Download, Upload};

use crate::error::{Code, Error};

/// A request to a node, with its parameters. [`operations`](crate::operations) has all of them, and
/// [`Client::call`](crate::Client::call) sends one.
pub trait Operation: Sized + Send + 'static {
    /// What the node answers if the request succeeds.
    type Answer: Answer;

    /// Returns the codes of the errors that are particular to this operation. Besides these, each
    /// one can fail with the codes that all requests share.
    fn errors() -> Vec<Code>;

    /// Returns whether a repetition under one [key](crate::Client::once) has no second effect, even
    /// if the node has started again. A message on a topic counts once only while the node runs.
    #[must_use]
    fn counts_once() -> bool {
        Self::ROUTE.persists_key
    }

    #[doc(hidden)]
    const ROUTE: Route;

    #[doc(hidden)]
    const NEEDS: Needs<Self> = Needs::Socket;

    /// Returns the `parameters` and the `requestBody` for the OpenAPI document.
    #[doc(hidden)]
    fn describe() -> Value;

    #[doc(hidden)]
    fn encode(self) -> Arguments;

    /// Takes what the operation needs out of `arguments`.
    #[doc(hidden)]
    fn decode(arguments: &mut Arguments) -> Result<Self, Error>;

    #[doc(hidden)]
    fn run(self, context: Context) -> impl Future<Output = Result<Self::Answer, Error>> + Send;
}

pub(crate) fn describe_request(parameters: Vec<Value>, body: Option<Value>) -> Value {
    let body = body.map(|body| ("requestBody", body));
    [("parameters", parameters.into())].into_iter().chain(body).collect()
}

/// Declares an operation: a struct with its parameters, which implements [`Operation`].
///
/// - The comment is the summary in the OpenAPI document, and the name of the handler is the id.
/// - `route` is a constructor of [`Route`] and further methods of it.
/// - `path` is the last part of the path, and `body` is `Bytes` or a type for JSON. These two are
///   the arguments of `new`.
/// - `query` has the optional parameters. Each gets a method that sets it.
/// - After `=`, a parameter can have further keywords of JSON Schema.
/// - `errors` has variants of [`Code`], and after `;` lists of them.
/// - `needs` is a variant of [`Needs`]. The server checks it before the handler runs.
/// - The handler takes the operation and a [`Call`], or a [`Served`](crate::Served) if the
///   operation is about the whole process.
macro_rules! operation {
    (
        $(#[doc = $summary:literal])+
        $operation:ident {
            route: $method:ident($path:literal) $(.$option:ident())*,
            $(path: { $name:ident: $name_type:ty $(= $name_keywords:expr)? },)?
            $(query: {$(
                $(#[doc = $about:literal])+
                $field:ident $(as $key:literal)?: $field_type:ty $(= $keywords:expr)?,
            )+},)?
            $(body: { $body:ident: $body_type:ty },)?
            answer: $answer:ty,
            errors: [$($code:ident),* $(; $($codes:expr),+)?],
            needs: $needs:expr,
            handler: $handler:ident,
        }
    ) => {
        $(#[doc = $summary])+
        #[doc = concat!("\n\nThe request is a `", stringify!($method), "` of `", $path, "`.")]
        #[derive(Clone, Debug)]
        #[non_exhaustive]
        pub struct $operation {
            $(/// The last part of the path.
            pub $name: $name_type,)?
            $($($(#[doc = $about])+
            pub $field: $field_type,)+)?
            $(/// The body of the request.
            pub $body: $body_type,)?
        }

        #[allow(clippy::new_without_default, reason = "only some operations could have a default")]
        impl $operation {
            /// Returns the operation without its optional parameters.
            #[must_use]
            pub fn new($($name: impl Into<$name_type>,)? $($body: impl Into<$body_type>)?) -> Self {
                Self {
                    $($name: $name.into(),)?
                    $($($field: Default::default(),)+)?
                    $($body: $body.into(),)?
                }
            }

            $($($(#[doc = $about])+
            #[must_use]
            pub fn $field(mut self, value: impl Into<$field_type>) -> Self {
                self.$field = value.into();
                self
            })+)?
        }

        #[allow(unused, reason = "some operations have no parameters")]
        impl $crate::operation::Operation for $operation {
            type Answer = $answer;

            const ROUTE: $crate::operation::Route = $crate::operation::Route::$method($path)
                .named(stringify!($handler), concat!($($summary),+))
                $(.$option())*;

            const NEEDS: $crate::operation::Needs<Self> = $needs;

            fn errors() -> Vec<$crate::error::Code> {
                let of_route = Self::ROUTE.errors();
                [&[$($crate::error::Code::$code),*][..], of_route $($(, $codes)+)?].concat()
            }

            fn describe() -> serde_json::Value {
                let parameters: Vec<serde_json::Value> = vec![
                    $(Self::ROUTE.describe_name(stringify!($name), &[$($name_keywords)?]),)?
                    $($($crate::operation::describe_parameter::<$field_type>(
                        [$($key,)? stringify!($field)][0],
                        concat!($($about),+),
                        &[$($keywords)?],
                    ),)+)?
                ];
                let body = None$(.or(Some(<$body_type as $crate::operation::Body>::describe())))?;
                $crate::operation::describe_request(parameters, body)
            }

            fn encode(self) -> $crate::operation::Arguments {
                let mut arguments = $crate::operation::Arguments::default();
                $(arguments.name = self.$name.into();)?
                $($(arguments.put([$($key,)? stringify!($field)][0], &self.$field);)+)?
                $(arguments.body = $crate::operation::Body::encode(self.$body);)?
                arguments
            }

            fn decode(
                arguments: &mut $crate::operation::Arguments,
            ) -> Result<Self, $crate::error::Error> {
                use $crate::operation as parts;
                Ok(Self {
                    $($name: parts::Name::decode(std::mem::take(&mut arguments.name))?,)?
                    $($($field: arguments.take([$($key,)? stringify!($field)][0])?,)+)?
                    $($body: parts::Body::take(arguments)?,)?
                })
            }

            async fn run(
                self,
                context: $crate::operation::Context,
            ) -> Result<$answer, $crate::error::Error> {
                $handler(self, $crate::operation::FromContext::from_context(context)?).await
            }
        }
    };
}

pub(crate) use operation;
