//! Tests the status page at `/_/`, and subscriptions from web pages, in a real browser.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::http::Client;
use raftlet_tests::process::run;
use raftlet_tests::{Cluster, hostile, paths, prerequisites, wait};
use rustix::process::{Signal, geteuid, set_parent_process_death_signal};
use serde_json::{Value, json};

const TIMEOUT: Duration = wait::LONG;

/// Headless Chromium, controlled through W3C WebDriver.
struct Browser {
    driver: Child,
    address: SocketAddr,
    session: String,
}

/// Starts chromedriver, and returns it with the port that it reports.
fn driver(dir: &Path) -> Option<(Child, u16)> {
    prerequisites::require(&[prerequisites::CHROMIUM]);
    let mut command = Command::new("chromedriver");
    command.args(["--port=0"]).stdout(Stdio::piped()).stderr(Stdio::null()).env("TMPDIR", dir);
    // SAFETY: the closure makes one system call and allocates nothing.
    unsafe {
        command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?));
    }
    let mut driver = command.spawn().expect("chromedriver starts");
    let output = BufReader::new(driver.stdout.take().expect("it is piped"));
    let port = output.lines().map_while(Result::ok).find_map(|line| {
        line.strip_prefix("ChromeDriver was started successfully on port ")?.trim_end_matches('.').parse().ok()
    });
    if port.is_none() {
        driver.wait().expect("it has ended");
    }
    Some((driver, port?))
}

impl Browser {
    /// The browser keeps its profile in `dir`.
    fn start(dir: &Path) -> Browser {
        // chromedriver exits if its port is free for IPv4 and not for IPv6.
        let started = (0..10).find_map(|_| driver(dir));
        let (driver, port) = started.expect("chromedriver finds a port");
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let mut browser = Browser { driver, address, session: String::new() };
        let profile = format!("--user-data-dir={}", dir.join("profile").display());
        let mut arguments = vec!["--headless", "--disable-gpu", "--no-first-run", "--disable-quic", &profile];
        arguments.extend(["--disable-background-networking", "--disable-component-update", "--disable-sync"]);
        // Chromium has no sandbox for root.
        if geteuid().is_root() {
            arguments.push("--no-sandbox");
        }
        let wanted = json!({ "browserName": "chrome", "goog:chromeOptions": { "args": arguments } });
        let session = browser.request("POST", "/session", &json!({ "capabilities": { "alwaysMatch": wanted } }));
        browser.session = format!("/session/{}", session["sessionId"].as_str().expect("a session has an id"));
        browser
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> Value {
        let mut client = Client::new(self.address).response_timeout(wait::blocking());
        let response =
            client.request(method, path, &[("content-type", "application/json")], body.to_string().as_bytes());
        let response = response.unwrap_or_else(|e| panic!("{method} {path}: {e:?}"));
        assert_eq!(response.status, 200, "{method} {path}: {response}");
        response.json()["value"].clone()
    }

    fn open(&self, url: &str) {
        self.request("POST", &format!("{}/url", self.session), &json!({ "url": url }));
    }

    /// Runs a function body in the page and returns its result.
    fn run(&self, script: &str) -> Value {
        self.request("POST", &format!("{}/execute/sync", self.session), &json!({ "script": script, "args": [] }))
    }

    fn text(&self, id: &str) -> String {
        let text = self.run(&format!("return document.getElementById('{id}').innerText"));
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the element's text contains `expected`.
    #[track_caller]
    fn wait_for(&self, id: &str, expected: &str) {
        wait::until(&format!("#{id} shows {expected:?}"), TIMEOUT, || self.text(id).contains(expected).then_some(()));
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.request("DELETE", &self.session, &json!({}));
        }
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

#[test]
fn the_page_follows_the_cluster_through_failover_and_quorum_loss() {
    let mut options = Options::long_timeouts();
    options.args.push("--admin-listen=127.0.0.1:0".into());
    let mut cluster = Cluster::start_with(3, options);
    let dir = tempfile::tempdir().expect("a directory");
    let browser = Browser::start(dir.path());
    let leader = cluster.leader();
    let node = cluster.ids().find(|node| *node != leader).expect("three nodes");
    let address = cluster.client(node).address();
    browser.open(&format!("http://{address}/_/"));
    browser.wait_for("leader", &format!("Node {leader}"));
    wait::until("the page says that all is well", TIMEOUT, || (browser.text("verdict") == "Healthy").then_some(()));
    browser.wait_for("quorum", "3 of 3; the quorum is 2. The cluster tolerates the loss of 1 voter.");

    // A voter without disk space is reachable, but can't be part of a quorum for writes. Only the leader knows that.
    let third = 6 - leader - node;
    cluster.kill(third);
    cluster.restart_with_args(
        third,
        &[cluster.arguments(third, false), vec!["--disk-free-min=1000000GiB".into()]].concat(),
    );
    browser.open(&format!("http://{}/_/", cluster.address(leader)));
    browser.wait_for("problems", &format!("Node {third} is low on disk space"));
    browser.wait_for("quorum", "The cluster cannot tolerate");
    cluster.kill(third);
    cluster.restart(third);
    browser.wait_for("quorum", "The cluster tolerates");
    browser.open(&format!("http://{address}/_/"));
    browser.wait_for("modules", "PUT");

    // The page can call the module's routes.
    let script = "const form = [...document.querySelectorAll('#modules details')].find((each) => each.innerText.startsWith('PUT'));
        form.open = true;
        form.querySelector('input').value = '/kv/tried';
        form.querySelector('textarea').value = 'from the page';
        form.querySelector('button').click();";
    browser.run(script);
    wait::until("the page has written", TIMEOUT, || {
        (cluster.client(leader).get("/kv/tried").ok()?.body == b"from the page").then_some(())
    });

    // With a token, which permits less than a request from this machine does.
    let status = cluster.client(node).get("/_/status").expect("a response").json();
    let admin = status["admin_address"].as_str().expect("it has one").parse().expect("an address");
    let made = Client::new(admin).request("POST", "/_/tokens?name=page&role=read&path=/kv/", &[], b"");
    let token = made.expect("a response").json()["token"].as_str().expect("a token").to_owned();
    browser.run(&format!("document.getElementById('token').value = '{token}'"));
    browser.run(script);
    wait::until("the page shows what the token may do", TIMEOUT, || {
        browser.text("modules").contains("403").then_some(())
    });
    browser.run(
        "const form = [...document.querySelectorAll('#modules details')].find((each) => each.innerText.startsWith('GET'));
        form.open = true;
        form.querySelector('input').value = '/kv/tried';
        form.querySelector('button[type=button]').click();",
    );
    for value in ["from the page", "from elsewhere"] {
        assert!(cluster.client(leader).put("/kv/tried", value.as_bytes()).expect("a response").is_success());
        let shown = format!("200 {value}");
        wait::until("the page follows the value", TIMEOUT, || browser.text("modules").contains(&shown).then_some(()));
    }

    cluster.kill(leader);
    browser.wait_for("problems", &format!("Node {leader} is unreachable"));
    browser.wait_for("verdict", "Unavailable");
    browser.wait_for("verdict", "Degraded");
    let successor = cluster.leader();
    browser.wait_for("leader", &format!("Node {successor}"));
    browser.wait_for("quorum", "2 of 3; the quorum is 2. The cluster cannot tolerate");

    // The admin port also shows stored data.
    let status = cluster.client(node).get("/_/status").expect("a response").json();
    browser.open(&format!("http://{}/_/", status["admin_address"].as_str().expect("it has one")));
    wait::until("operators see the store", TIMEOUT, || {
        browser.run("document.querySelector('#browse button').click()");
        browser.text("entries").contains("tried").then_some(())
    });
    let [module, data] = [paths::guest("sql"), cluster.data(node)].map(|path| path.display().to_string());
    let deployed =
        raftlet_tests::process::run(&["module", "deploy", &module, "--at", "/sql", "--dir", &data], wait::LONG);
    assert!(deployed.status.success(), "{deployed:?}");
    wait::until("operators can run a query", TIMEOUT, || {
        browser.run(
            "const { at, sql } = document.getElementById('query'); at.value = '/sql'; \
             sql.value = `select 9223372036854775807, '<b>'`; document.querySelector('#query button').click()",
        );
        Some(browser.text("rows")).filter(|rows| rows.contains("9223372036854775807") && rows.contains("<b>"))
    });

    let other = cluster.ids().find(|id| ![leader, node].contains(id)).expect("three nodes");
    cluster.kill(other);
    browser.wait_for("verdict", "Unavailable: no quorum");
    // A frozen node keeps its connections open.
    cluster.pause(node);
    browser.wait_for("verdict", "Disconnected");
    cluster.resume(node);
    browser.wait_for("verdict", "Unavailable");
}

#[test]
fn the_page_shows_indexes_resources_traffic_quotas_and_lag() {
    let mut options = Options::long_timeouts();
    options.args.push("--admin-listen=127.0.0.1:0".into());
    let cluster = Cluster::start_with(1, options);
    let deploy = |args: &[&str]| {
        let data = cluster.data(1);
        let done = run(&[&["module", "deploy"], args, &["--dir", data.to_str().expect("UTF-8")]].concat(), TIMEOUT);
        assert!(done.status.success(), "{done:?}");
    };
    let hostile = paths::guest("hostile");
    let fuel = ["--limit=fuel_per_command=1000000000000000", "--limit=fuel_per_batch=1000000000000000"];
    deploy(&[&[hostile.to_str().expect("UTF-8"), "--at=/slow"][..], &fuel].concat());
    deploy(&["--at=/", "--limit=store_bytes_max=102400"]);
    let mut client = cluster.client(1);
    assert!(client.put("/kv/large", &[b'x'; 95 << 10]).expect("a response").is_success());

    let dir = tempfile::tempdir().expect("a directory");
    let browser = Browser::start(dir.path());
    browser.open(&format!("http://{}/_/", cluster.address(1)));
    browser.wait_for("problems", "The module at / uses 95% of its quota.");
    assert_eq!(browser.text("verdict"), "Healthy, with warnings");
    browser.wait_for("sizes", "95\u{a0}KiB of 100\u{a0}KiB");
    browser.wait_for("memory", "MiB of ");
    browser.wait_for("disk", "free on the file system");
    let version_text = browser.text("program");
    assert!(version_text.contains("· wasmtime 48 ·") && !version_text.contains("settings"), "{version_text}");
    wait::until("the page shows the term and the commit index", TIMEOUT, || {
        let status = cluster.status(1)?;
        let expected = [status.term, status.last_log_index?, status.applied_index?].map(|number| number.to_string());
        (["term", "commit", "applied"].map(|id| browser.text(id)) == expected).then_some(())
    });

    // Each chart reacts to its own kind of request.
    let is_active = |chart: &str| {
        let legend = browser.run(&format!("return document.querySelector('#{chart} span').innerText"));
        legend.as_str().expect("text").replace("p50", "").replace("p99", "").contains(|c| matches!(c, '1'..='9'))
    };
    for chart in ["writes", "write-latency"] {
        wait::until(&format!("{chart} shows writes"), TIMEOUT, || {
            assert!(client.put("/kv/a", b"1").expect("a response").is_success());
            is_active(chart).then_some(())
        });
    }
    assert!(!is_active("reads") && !is_active("read-latency"), "the page's own requests are not reads");
    for chart in ["reads", "read-latency"] {
        wait::until(&format!("{chart} shows reads"), TIMEOUT, || {
            assert_eq!(client.get("/kv/a").expect("a response").status, 200);
            is_active(chart).then_some(())
        });
    }
    assert!(!is_active("errors"), "no request has failed");
    wait::until("the chart of errors shows rejected writes", TIMEOUT, || {
        assert_eq!(client.put("/kv/beyond-quota", &[b'x'; 10 << 10]).expect("a response").status, 507);
        is_active("errors").then_some(())
    });
    for (chart, zero) in [("reads", "0/s"), ("read-latency", "0\u{a0}ms")] {
        let labels = browser
            .run(&format!("return [...document.querySelectorAll('#{chart} text')].map((label) => label.textContent)"));
        let labels = labels.as_array().expect("labels");
        assert!([zero, "−60 s", "now"].iter().all(|label| labels.contains(&json!(label))), "{labels:?}");
        let line = browser.run(&format!("return document.querySelector('#{chart} path').getAttribute('d')"));
        assert!(line.as_str().is_some_and(|line| line.starts_with('M') && !line.contains("NaN")), "{line}");
    }
    let quantiles = "return [0.25, 0.75, 1].map((q) => quantile([[2, 50], [4, 99], [Infinity, 100]], q).toFixed(1))";
    assert_eq!(browser.run(quantiles), json!(["1.0", "3.0", "4.0"]));

    let phone = json!({ "width": 360, "height": 700, "deviceScaleFactor": 1, "mobile": true });
    let emulate = json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": phone });
    browser.request("POST", &format!("{}/goog/cdp/execute", browser.session), &emulate);
    assert_eq!(browser.run("return document.documentElement.scrollWidth"), 360, "the page fits a phone");

    // This write never finishes, so its module stays behind it and all later entries. The other module does not.
    let mut stuck = TcpStream::connect(cluster.address(1)).expect("a connection");
    stuck.write_all(b"POST /slow/loop HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n").expect("it is sent");
    let lag = || cluster.client(1).get("/_/status").expect("a response").json()["module_lag"].clone();
    wait::until("one module lags", TIMEOUT, || (lag()["/slow"] != 0).then_some(()));
    assert!(client.put("/kv/a", b"2").expect("a response").is_success());
    wait::until("the page shows each module's lag", TIMEOUT, || {
        let shown =
            browser.run("return [...document.querySelectorAll('#sizes td:last-child')].map((cell) => cell.innerText)");
        let behind = lag()["/slow"].as_u64().filter(|behind| *behind >= 2)?;
        (shown == json!(["0 entries", format!("{behind} entries")])).then_some(())
    });
}

#[test]
fn an_event_source_has_the_last_value() {
    let cluster = Cluster::start(3);
    let dir = tempfile::tempdir().expect("a directory");
    let browser = Browser::start(dir.path());
    browser.open(&format!("http://{}/_/", cluster.client(1).address()));
    browser.run("window.seen = []; new EventSource('/kv/a').onmessage = ({ data }) => seen.push(data);");
    for value in 0..50 {
        let put = cluster.client(2).put("/kv/a", value.to_string().as_bytes()).expect("a response");
        assert!(put.is_success(), "{put}");
    }
    wait::until("the page has the last value", TIMEOUT, || {
        (browser.run("return seen.at(-1)").as_str() == Some("49")).then_some(())
    });
    let seen = browser.run("return seen.map(Number)");
    let seen: Vec<u64> = serde_json::from_value(seen).expect("numbers");
    assert!(seen.is_sorted(), "{seen:?}");
}

/// The page of `examples/chat` and its WebSocket.
#[test]
fn pages_on_different_nodes_chat_over_websocket() {
    let cluster = Cluster::start_with(3, Options { module: Some(paths::guest("chat")), ..Options::default() });
    let dir = tempfile::tempdir().expect("a directory");
    let browser = Browser::start(dir.path());
    browser.open(&format!("http://{}/", cluster.client(1).address()));
    let wait_for_message = |text: &str| {
        wait::until(text, TIMEOUT, || browser.text("messages").lines().any(|line| line == text).then_some(()));
    };
    let line = json!({ "name": "bob", "text": "hello" }).to_string();
    let headers = [("content-type", "application/json")];
    let response = cluster.client(2).request("POST", "/rooms/lobby", &headers, line.as_bytes()).expect("a response");
    assert_eq!(response.status, 204, "{response}");
    wait_for_message("bob: hello");
    let form = "document.getElementById('name').value = 'ann';
        document.getElementById('text').value = 'hi <b>bob</b>';
        document.querySelector('button').click();";
    browser.run(form);
    wait_for_message("ann: hi <b>bob</b>");
    browser.open(&format!("http://{}/", cluster.client(3).address()));
    wait_for_message("ann: hi <b>bob</b>");
}

#[test]
fn a_page_imports_its_modules_client() {
    let mut options = Options { module: Some(paths::guest("chat")), ..Options::long_timeouts() };
    options.args.push("--admin-listen=127.0.0.1:0".into());
    let cluster = Cluster::start_with(1, options);
    let module = paths::guest("chat");
    let module = module.to_str().expect("a plain path");
    let dir = cluster.data(1);
    let deploy = ["module", "deploy", module, "--at", "/talk", "--host", "talk.localhost", "--dir"];
    let done = run(&[&deploy[..], &[dir.to_str().expect("a plain path")]].concat(), TIMEOUT);
    assert!(done.status.success(), "{done:?}");
    let dir = tempfile::tempdir().expect("a directory");
    let browser = Browser::start(dir.path());
    let port = cluster.address(1).port();
    for (page, base_path) in [("127.0.0.1", "/"), ("127.0.0.1", "/talk/"), ("talk.localhost", "/")] {
        let url = format!("http://{page}:{port}{base_path}");
        browser.open(&url);
        browser.run(&format!(
            "const script = document.createElement('script');
            script.type = 'module';
            script.textContent = `import {{ Chat }} from './_/client.js';
                const chat = new Chat();
                window.heard = [];
                await chat.postRoomsByRoom('a b', {{ name: 'ann', text: '{url}' }});
                for await (const lines of chat.followRoomsByRoom('a b')) heard.push(...lines.map(({{ text }}) => text));`;
            document.body.append(script);"
        ));
        let last_message = || browser.run("return (window.heard ?? []).at(-1) ?? null").as_str().map(str::to_owned);
        wait::until("the page hears itself", TIMEOUT, || (last_message()? == url).then_some(()));
        let room =
            if page == "talk.localhost" { "/talk/rooms/a%20b".into() } else { format!("{base_path}rooms/a%20b") };
        let lines = cluster.client(1).get(&room).expect("a response").json();
        assert_eq!(lines.as_array().expect("lines").last().expect("one")["text"], url, "its own module has it");
    }
}

#[test]
fn the_page_shows_a_modules_text_as_text() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut options = Options { module: Some(hostile::module(dir.path(), 1)), ..Options::long_timeouts() };
    options.args.push("--admin-listen=127.0.0.1:0".into());
    let cluster = Cluster::start_with(1, options);
    assert!(cluster.client(1).put("/", &[0; hostile::SCHEDULES]).expect("a response").is_success());
    let status = cluster.client(1).get("/_/status").expect("a response").json();
    let admin = status["admin_address"].as_str().expect("it has one");
    let browser = Browser::start(dir.path());
    let markup = "<img src=x onerror=injected=1>";
    for (address, parts) in
        [(&*cluster.address(1).to_string(), &["modules", "sizes"][..]), (admin, &["modules", "log"])]
    {
        browser.open(&format!("http://{address}/_/"));
        wait::until("the page shows the text", TIMEOUT, || {
            parts.iter().all(|part| browser.text(part).contains(markup)).then_some(())
        });
        let seen = browser.run("return [document.images.length, document.scripts.length, 'injected' in window]");
        assert_eq!(seen, json!([0, 1, false]));
    }
}
