use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse as _;
use axum::routing::{get, post, put};
use proptest::prelude::{prop, proptest};

use super::*;
use crate::Request;
use crate::guest::TestHost;

fn router() -> Router {
    let keep = async |mut store: Store, body: String| {
        store.set(b"made", body.as_bytes());
        body
    };
    let hook = async |password: String| match &*password {
        "" => Err(StatusCode::BAD_REQUEST),
        _ => Ok(format!("hash of {} bytes", password.len())),
    };
    Router::new()
        .route("/other", post(keep))
        .nest("/users", Router::new().route("/{name}", post(keep)).before("/{name}", hook))
}

crate::serve!(router);

#[test]
fn hook_output_becomes_command_body() {
    let mut host = TestHost::<Service>::default();
    let post = |path: &str, body: &str| Request::new(Method::Post, path).with_body(body);
    let text = |reply: Reply| (reply.status, String::from_utf8(reply.body).unwrap());
    let hash = (200, "hash of 6 bytes".to_owned());
    assert_eq!(text(host.send(post("/users/ann", "secret"))), hash, "without the host's help");
    assert_eq!(host.send(post("/users/ann", "")).status, 400);
    assert_eq!(text(host.send(post("/other", "as it is"))), (200, "as it is".into()));
    let hook_reply = host.query(vec![post("/users/ann", "secret").with_header(BEFORE, "")]).remove(0);
    assert_eq!(text(hook_reply), hash);
    let logged = post("/users/ann", "made before").with_header(BEFORE, "mark");
    assert_eq!(text(host.send(logged)), (200, "made before".into()));
    assert_eq!(<Service as crate::guest::Machine>::steps(), ["/users/{name}"]);
}

async fn handled() {}

/// A way to add to a router, and whether its routes are certainly complete afterwards.
type Part = (fn(Router) -> Router, bool);

const PARTS: [Part; 14] = [
    (|router| router.route("/", post(handled)), true),
    (|router| router.route("/a", get(handled).put(handled)), true),
    (|router| router.route("/a/", post(handled)), true),
    (|router| router.route("/a/{id}", post(handled).delete(handled)), true),
    (|router| router.query("/b/{*rest}", post(handled)), true),
    (
        |router| {
            router.nest(
                "/c",
                Router::new().route("/", put(handled)).route("/a", put(handled)).route("/a/", post(handled)),
            )
        },
        true,
    ),
    (|router| router.nest("/d/", Router::new().route("/", put(handled)).route("/a", post(handled))), true),
    (|router| router.route("/e", any(handled)), false),
    (
        |router| {
            router.route(
                "/e/a",
                put(handled).fallback(async |method: axum::http::Method| match method.as_str() {
                    "POST" => StatusCode::OK,
                    _ => StatusCode::METHOD_NOT_ALLOWED,
                }),
            )
        },
        false,
    ),
    (
        |router| {
            router.route("/e/b", put(handled).layer(from_fn(async |_: HttpRequest<Body>, _: Next| ().into_response())))
        },
        false,
    ),
    (|router| router.route("/e/v{version}", post(handled)), false),
    (|router| router.with(|router| router.route("/f", post(handled))), false),
    (|router| router.with(|router| router.fallback(handled)), false),
    (|router| router.merge(Router::new().with(|router| router.route("/f/a", post(handled)))), false),
];

/// Fails if axum handles a write that the host would reject.
fn assert_lists_all_writes(router: &Router) {
    let (listed, mut router) = (routes(router.clone()), router.router.clone());
    let segments = ["", "/", "/a", "/b", "/v1"];
    for first in ["/", "/a", "/b", "/c", "/d", "/e", "/f"] {
        for path in segments.iter().flat_map(|second| segments.map(|third| format!("{first}{second}{third}"))) {
            for method in [Method::Post, Method::Put, Method::Patch, Method::Delete] {
                let request = HttpRequest::builder().method(method.name()).uri(&path).body(Body::empty()).unwrap();
                let is_listed =
                    listed.iter().any(|route| route.method == method && crate::matches_route(route.path, &path));
                assert!(is_listed || call(&mut router, request).status() != 200, "{method:?} {path}");
            }
        }
    }
}

proptest! {
    #[test]
    fn routes_are_complete_only_if_they_list_every_write(parts in prop::sample::subsequence(PARTS.to_vec(), 0..5)) {
        let router = parts.iter().fold(Router::new(), |router, (add, _)| add(router));
        assert!(!routes_complete(router.clone()), "without hooks, a module keeps its own 404");
        let router = router.before("/a", handled);
        let is_certain = parts.iter().all(|(_, is_certain)| *is_certain);
        assert_eq!(routes_complete(router.clone()), is_certain);
        if is_certain {
            assert_lists_all_writes(&router);
        }
    }
}

#[test]
fn an_author_can_declare_routes_complete() {
    let router = PARTS[..9].iter().fold(Router::new(), |router, (add, _)| add(router));
    let layer = from_fn(async |request: HttpRequest<Body>, next: Next| match request.method().as_str() {
        "ROUTES" => StatusCode::UNAUTHORIZED.into_response(),
        _ => next.run(request).await,
    });
    let declared = router.with(|router| router.layer(layer)).routes_complete();
    assert!(routes_complete(declared.clone()));
    assert_lists_all_writes(&declared);
    assert!(!routes_complete(declared.with(|router| router.fallback(handled))));
    assert!(std::panic::catch_unwind(|| Router::new().route("/v{version}", post(handled)).routes_complete()).is_err());
}

#[test]
fn a_nested_hook_keeps_its_trailing_slash() {
    let nested = Router::new().nest("/users", Router::new().before("/", handled).before("/login/", handled));
    assert_eq!(hook_paths(nested), ["/users", "/users/login/"]);
}

/// The host asks for the routes outside of any request, when there is neither a store nor a context.
#[test]
fn routes_are_listed_wherever_middleware_uses_the_store() {
    let audit =
        || from_fn(async |_: Context, _: Store, request: HttpRequest<Body>, next: Next| next.run(request).await);
    let methods = || get(async || "").post(async || "");
    let plain = || Router::new().route("/a", methods());
    let listed = |router| routes(router).iter().map(|route| (route.method, route.path)).collect::<Vec<_>>();
    let expected = listed(plain());
    assert_eq!(expected.len(), 2);
    for (router, is_complete) in [
        (plain().with(|router| router.layer(audit())), false),
        (plain().with(|router| router.route_layer(audit())), false),
        (Router::new().route("/a", methods().layer(audit())), false),
        (Router::new().route("/a", methods().route_layer(audit())), true),
        (plain().route("/b", any(async |_: Store| "")), false),
    ] {
        let router = router.before("/a", async |body: String| body);
        assert_eq!(listed(router.clone()), expected);
        assert_eq!(routes_complete(router.clone()), is_complete);
        let declared = router.routes_complete();
        assert!(listed(declared.clone()).starts_with(&expected) && routes_complete(declared));
    }
}
