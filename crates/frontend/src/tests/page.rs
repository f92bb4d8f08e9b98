//! The web page at `/`. For tests in a real browser, see `tests/page.py`.

use super::super::endpoints::INDEX_HTML;
use super::test_server::TestServer;

#[test]
fn the_page_has_a_strict_content_security_policy() {
    let server = TestServer::open();
    let (status, head, body) = server.http1("GET", "/", "");
    assert_eq!((status, body.as_str()), (200, INDEX_HTML));
    assert!(head.contains("content-type: text/html; charset=utf-8"), "{head}");
    assert!(head.contains("x-content-type-options: nosniff"), "{head}");
    assert!(head.contains("content-security-policy: default-src 'none'; script-src 'sha256-"));
    assert_eq!(server.http1("POST", "/", "").0, 405);
}

#[test]
fn the_page_is_self_contained_and_never_renders_data_as_html() {
    for line in INDEX_HTML.lines().filter(|line| line.contains("://")) {
        // An XML namespace, which is never fetched.
        assert!(line.contains("xmlns='http://www.w3.org/2000/svg'"), "{line}");
    }
    for word in [" src=", "url(", "@import", "innerHTML", "outerHTML", "insertAdjacent", "eval("] {
        assert!(!INDEX_HTML.contains(word), "{word}");
    }
}

/// The page's `METHODS` table must list each route it calls, with the matching method name.
#[test]
fn the_page_calls_methods_that_exist() {
    let routes = crate::routes();
    let (_, rest) = INDEX_HTML.split_once("const METHODS = {").expect("the table");
    let (table, code) = rest.split_once("};").expect("its end");
    let words: Vec<&str> = table.split('\'').skip(1).step_by(2).collect();
    let named: Vec<(&str, &str)> = words.chunks(2).map(|pair| (pair[0], pair[1])).collect();
    for (path, name) in &named {
        assert_eq!(routes[path].name(), *name, "{path}");
    }
    let calls =
        ["call('", "post('", "readHead('"].into_iter().flat_map(|call| code.split(call).skip(1));
    let called: Vec<&str> = calls.filter_map(|rest| rest.split('\'').next()).collect();
    assert!(called.len() >= named.len(), "{called:?}");
    for path in called {
        assert!(named.iter().any(|(named, _)| *named == path), "{path}");
    }
}
