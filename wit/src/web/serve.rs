//! The `serve!` macro. `tests/serve.rs` compiles this file on its own to check the macro's error messages.

/// Exports a router as this crate's module.
///
/// The first argument is a function that returns a [`Router`](crate::web::Router). The macro defines the type `Service`,
/// which tests pass to [`TestHost`](crate::guest::TestHost). The module's version is the crate's version.
///
/// Options may follow, in any order:
///
/// | Option | Meaning | Default |
/// |---|---|---|
/// | `name = "shop"` | The module's name. | The crate's name |
/// | `headers = ["cookie"]` | Request headers that handlers need in addition to [`FORWARDED_HEADERS`](crate::FORWARDED_HEADERS). | None |
/// | `limits = { fuel_per_command: 500_000_000 }` | [Resource limits](crate::guest::Machine::limits) to raise. | None |
/// | `schema = 2` | The [version of the stored data](crate::guest::Machine::SCHEMA). | 1 |
/// | `migrate = function` | [Converts data](crate::guest::Machine::migrate) from another schema version. | A change of schema is rejected |
/// | `after_restore = function` | [Moves counters ahead](crate::guest::Machine::after_restore) after a restore. | Nothing is changed |
/// | `migrations = "$CARGO_MANIFEST_DIR/migrations"` | The directory of the [SQL migrations](crate::guest::Machine::migrations). To notice new files, add a `build.rs` that prints `cargo::rerun-if-changed=migrations`. | None |
///
/// ```
/// use raftlet_machine::web::prelude::*;
///
/// fn router() -> Router {
///     Router::new().route("/", get(async || "hello"))
/// }
///
/// fn migrate(_from_schema: u32, _cursor: &[u8], store: &mut Store) -> Result<Option<Vec<u8>>, String> {
///     store.delete(b"obsolete");
///     Ok(None)
/// }
///
/// raftlet_machine::serve!(router, schema = 2, migrate = migrate, headers = ["cookie"]);
/// ```
#[macro_export]
macro_rules! serve {
    ($router:path $(, $($options:tt)*)?) => {
        $crate::__serve! { $router, [] [] [] [] [] [] [] $($($options)*)? }
    };
}

/// Sorts the options of [`serve!`] into seven slots (name, headers, limits, schema, migrate, after_restore, migrations), then defines the module.
#[doc(hidden)]
#[macro_export]
macro_rules! __serve {
    ($router:path, [] $h:tt $l:tt $s:tt $m:tt $r:tt $q:tt name = $name:literal $(, $($rest:tt)*)?) => {
        $crate::__serve! { $router, [$name] $h $l $s $m $r $q $($($rest)*)? }
    };
    ($router:path, $n:tt [] $l:tt $s:tt $m:tt $r:tt $q:tt headers = [$($header:literal),* $(,)?] $(, $($rest:tt)*)?) => {
        $crate::__serve! { $router, $n [[$($header)*]] $l $s $m $r $q $($($rest)*)? }
    };
    ($router:path, $n:tt $h:tt [] $s:tt $m:tt $r:tt $q:tt limits = { $($limit:ident: $need:literal),* $(,)? } $(, $($rest:tt)*)?) => {
        $crate::__serve! { $router, $n $h [[$($limit $need)*]] $s $m $r $q $($($rest)*)? }
    };
    ($router:path, $n:tt $h:tt $l:tt [] $m:tt $r:tt $q:tt schema = $schema:literal $(, $($rest:tt)*)?) => {
        $crate::__serve! { $router, $n $h $l [$schema] $m $r $q $($($rest)*)? }
    };
    ($router:path, $n:tt $h:tt $l:tt $s:tt [] $r:tt $q:tt migrate = $migrate:path $(, $($rest:tt)*)?) => {
        $crate::__serve! { $router, $n $h $l $s [$migrate] $r $q $($($rest)*)? }
    };
    ($router:path, $n:tt $h:tt $l:tt $s:tt $m:tt [] $q:tt after_restore = $restored:path $(, $($rest:tt)*)?) => {
        $crate::__serve! { $router, $n $h $l $s $m [$restored] $q $($($rest)*)? }
    };
    ($router:path, $n:tt $h:tt $l:tt $s:tt $m:tt $r:tt [] migrations = $directory:tt $(, $($rest:tt)*)?) => {
        $crate::__serve! { $router, $n $h $l $s $m $r [$directory] $($($rest)*)? }
    };

    ($router:path, [$set:tt] $h:tt $l:tt $s:tt $m:tt $r:tt $q:tt name $($rest:tt)*) => { $crate::__serve! { @repeated name } };
    ($router:path, $n:tt [$set:tt] $l:tt $s:tt $m:tt $r:tt $q:tt headers $($rest:tt)*) => { $crate::__serve! { @repeated headers } };
    ($router:path, $n:tt $h:tt [$set:tt] $s:tt $m:tt $r:tt $q:tt limits $($rest:tt)*) => { $crate::__serve! { @repeated limits } };
    ($router:path, $n:tt $h:tt $l:tt [$set:tt] $m:tt $r:tt $q:tt schema $($rest:tt)*) => { $crate::__serve! { @repeated schema } };
    ($router:path, $n:tt $h:tt $l:tt $s:tt [$set:tt] $r:tt $q:tt migrate $($rest:tt)*) => { $crate::__serve! { @repeated migrate } };
    ($router:path, $n:tt $h:tt $l:tt $s:tt $m:tt [$set:tt] $q:tt after_restore $($rest:tt)*) => { $crate::__serve! { @repeated after_restore } };
    ($router:path, $n:tt $h:tt $l:tt $s:tt $m:tt $r:tt [$set:tt] migrations $($rest:tt)*) => { $crate::__serve! { @repeated migrations } };
    (@repeated $option:ident) => {
        ::std::compile_error!(::std::concat!("serve!: the option `", ::std::stringify!($option), "` is given more than once"));
    };
    ($router:path, $n:tt $h:tt $l:tt $s:tt $m:tt $r:tt $q:tt $option:tt $($rest:tt)*) => {
        ::std::compile_error!(::std::concat!(
            "serve!: unknown or malformed option `", ::std::stringify!($option), "`; the options are ",
            "`name = \"shop\"`, `headers = [\"cookie\"]`, `limits = { fuel_per_command: 500_000_000 }`, `schema = 2`, ",
            "`migrate = function`, `after_restore = function` and `migrations = \"$CARGO_MANIFEST_DIR/migrations\"`"
        ));
    };

    (
        $router:path,
        [$($name:literal)?]
        [$([$($header:literal)*])?]
        [$([$($limit:ident $need:literal)*])?]
        [$($schema:literal)?]
        [$($migrate:path)?]
        [$($restored:path)?]
        [$($directory:tt)?]
    ) => {
        /// The module that this crate exports.
        pub struct Service;

        impl $crate::guest::Machine for Service {
            const NAME: &'static str = [$($name,)? env!("CARGO_PKG_NAME")][0];
            const VERSION: &'static str = env!("CARGO_PKG_VERSION");
            $(const REQUEST_HEADERS: &'static [&'static str] = &[$($header),*];)?
            $(const SCHEMA: u32 = $schema;)?

            fn routes() -> &'static [$crate::guest::Route] {
                $crate::web::routes($router())
            }

            fn routes_complete() -> bool {
                $crate::web::routes_complete($router())
            }

            fn queries() -> &'static [&'static str] {
                $crate::web::queries($router())
            }

            fn before_paths() -> &'static [&'static str] {
                $crate::web::hook_paths($router())
            }

            fn steps() -> &'static [&'static str] {
                <Self as $crate::guest::Machine>::before_paths()
            }

            $(fn limits() -> &'static [(&'static str, u64)] {
                &[$((stringify!($limit), $need)),*]
            })?

            $(fn migrations() -> ::std::vec::Vec<(::std::string::String, ::std::string::String)> {
                use $crate::sql::include_dir;
                static DIRECTORY: include_dir::Dir<'_> = include_dir::include_dir!($directory);
                $crate::sql::migrations_of(&DIRECTORY)
            })?

            fn apply(
                context: &$crate::guest::Context,
                request: &$crate::ArchivedRequest,
                store: &mut $crate::guest::Store,
            ) -> $crate::Reply {
                let mut reply = <Self as $crate::guest::Machine>::query(context, request, store);
                $crate::web::finish(context, &mut reply, store);
                reply
            }

            fn query(
                context: &$crate::guest::Context,
                request: &$crate::ArchivedRequest,
                store: &$crate::guest::StoreView,
            ) -> $crate::Reply {
                ::std::thread_local! {
                    static ROUTER: ::std::cell::RefCell<$crate::web::Router> = ::std::cell::RefCell::new($router());
                }
                ROUTER.with_borrow_mut(|router| $crate::web::answer(router, context, request, store))
            }

            $(fn migrate(
                from_schema: u32,
                cursor: &[u8],
                store: &mut $crate::guest::Store,
            ) -> ::std::result::Result<::std::option::Option<::std::vec::Vec<u8>>, ::std::string::String> {
                $migrate(from_schema, cursor, store)
            })?

            $(fn after_restore(
                context: &$crate::guest::Context,
                restore: &$crate::guest::Restore,
                store: &mut $crate::guest::Store,
            ) {
                $restored(context, restore, store)
            })?
        }

        $crate::export!(Service);
    };
}
