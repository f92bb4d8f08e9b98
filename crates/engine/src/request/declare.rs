//! The macros behind the [table of requests](super::table). They know no particular request.

/// Declares all requests, in one section per [`Route`](super::Route). A row is `Name { fields } ->
/// reply, responder, cost;`. `reply` is the reply's type. `responder` and `cost` are expressions
/// that can use the fields, and become the results of the methods `responder` and `cost_bytes`.
///
/// Each row becomes a variant of `Request`, a variant of its section's enum, and a
/// [`TypedRequest`](super::TypedRequest).
macro_rules! requests {
    ($($route:ident($subset:ident) { $(
        $(#[$doc:meta])*
        $name:ident $(($inner:ident: $inner_type:ty))?
        $({ $($(#[$field_doc:meta])* $field:ident: $type:ty),+ $(,)? })?
        -> $reply:ty, $responder:expr, $cost:expr;
    )+ })+) => {
        /// A unary request to the engine.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Request {
            $($($(#[$doc])* $name $(($inner_type))? $({ $($(#[$field_doc])* $field: $type),+ })?,)+)+
        }

        #[expect(unused_variables, reason = "few rows use their fields")]
        impl Request {
            pub(crate) fn route(self) -> Route {
                match self {
                    $($(Request::$name $(($inner))? $({ $($field),+ })? =>
                        Route::$route($subset::$name $(($inner))? $({ $($field),+ })?),)+)+
                }
            }

            pub(crate) fn responder(&self) -> Responder {
                match self {
                    $($(Request::$name $(($inner))? $({ $($field),+ })? => $responder,)+)+
                }
            }

            /// How many bytes the request can add to the store. `None` for a request that is
            /// allowed under every alarm, such as a read.
            pub fn cost_bytes(&self) -> Option<u64> {
                match self {
                    $($(Request::$name $(($inner))? $({ $($field),+ })? => $cost,)+)+
                }
            }

            /// Whether `body` is of this request's reply type.
            pub(super) fn has_reply_type(&self, body: &ReplyBody) -> bool {
                match self {
                    $($(Request::$name { .. } => <$reply>::is_type_of(body),)+)+
                }
            }
        }

        $(subset! { $subset $($name $(($inner_type))? $({ $($field: $type),+ })?,)+ })+
        $($(typed! { $reply, $name $(($inner_type))? $({ $($field: $type),+ })? })+)+
    };
}

/// Declares an enum with only the requests of one section, so that the section's handler can
/// `match` exhaustively. A section that names `Request` itself gets no enum of its own.
macro_rules! subset {
    (Request $($variants:tt)+) => {};
    ($name:ident $($variants:tt)+) => {
        #[derive(Debug)]
        pub(crate) enum $name { $($variants)+ }
    };
}

/// Implements `TypedRequest` for the type that a request's variant wraps, or else for a new struct
/// with the variant's name and fields.
macro_rules! typed {
    ($reply:ty, $name:ident($inner:ty)) => {
        typed!($reply, $inner, request => Request::$name(request));
    };
    ($reply:ty, $name:ident) => {
        #[derive(Clone, Copy, Debug)]
        pub struct $name;
        typed!($reply, $name, _ => Request::$name);
    };
    ($reply:ty, $name:ident { $($field:ident: $type:ty),+ }) => {
        #[derive(Clone, Debug)]
        pub struct $name { $(pub $field: $type),+ }
        typed!($reply, $name, $name { $($field),+ } => Request::$name { $($field),+ });
    };
    ($reply:ty, $type:ty, $pattern:pat => $request:expr) => {
        impl TypedRequest for $type {
            type Reply = $reply;

            fn into_request(self) -> Request {
                let $pattern = self;
                $request
            }
        }
    };
}

/// Implements [`TypedReply`](super::TypedReply). A row is `type: pattern => value, …;`.
macro_rules! replies {
    ($($type:ty: $($pattern:pat => $value:expr),+;)+) => { $(
        #[allow(unused_variables, unreachable_patterns)]
        impl TypedReply for $type {
            fn is_type_of(body: &ReplyBody) -> bool {
                $(matches!(body, $pattern))||+
            }

            fn from_body(body: ReplyBody) -> $type {
                match body {
                    $($pattern => $value,)+
                    other => panic!("{other:?} is not a {}", stringify!($type)),
                }
            }
        }
    )+ };
}
