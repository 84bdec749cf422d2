//! Signing in with a token, and what the session of each role can do.

use jsonwebtoken::{EncodingKey, Header};
use regent::http::access::Access;
use regent::http::routes::Method;
use regent::http::table;
use serde_json::json;

use super::queues::assert_says;
use super::selections::captured;
use super::{give_up, page, post};
use crate::harness::{Broker, Client, Database, Https, exchange};

const SECRET: &str = "of the tests, and longer than thirty-two bytes";

fn token(role: &str, seconds_left: i64) -> String {
    let claims = json!({"sub": "ada", "role": role, "exp": chrono::Utc::now().timestamp() + seconds_left});
    jsonwebtoken::encode(&Header::default(), &claims, &EncodingKey::from_secret(SECRET.as_bytes()).unwrap()).unwrap()
}

async fn guarded(db: &Database) -> Broker {
    let variables = [("DATABASE_URL", db.url.as_str()), ("REGENT_JWT_ENABLED", "true"), ("REGENT_JWT_SECRET", SECRET)];
    Broker::from_environment(variables).await.unwrap()
}

/// Submits the sign-in form. Returns the status, and a client that sends what a browser would send afterwards.
async fn sign_in(broker: &Client, token: &str) -> (u16, Client) {
    let head = format!("Host: {}\r\nSec-Fetch-Site: same-origin\r\nConnection: close", broker.address);
    let form = format!("token={token}");
    let request = format!("POST /console/sign-in HTTP/1.1\r\n{head}\r\nContent-Length: {}\r\n\r\n{form}", form.len());
    let reply = exchange(broker.address, request.as_bytes()).await;
    let cookies = reply.headers.iter().filter(|(name, _)| name == "set-cookie");
    let cookies: Vec<&str> = cookies.filter_map(|(_, value)| value.split(';').next()).collect();
    (reply.status, browser(broker, &cookies.join("; ")))
}

fn browser(broker: &Client, cookie: &str) -> Client {
    broker.with(&[("cookie", cookie), ("sec-fetch-site", "same-origin"), ("accept", "text/html")])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_valid_token_opens_a_session() {
    let db = Database::fresh().await;
    let broker = guarded(&db).await;
    let expired = token("admin", -3_600);
    for (typed, status, page_status) in [
        (format!("+{}%0A", token("read-only", 3_600)), 303, 200),
        (String::new(), 400, 401),
        ("secret".to_owned(), 401, 401),
        (expired.clone(), 401, 401),
        (token("write-only", 3_600), 403, 401),
    ] {
        let (signed_in, session) = sign_in(&broker, &typed).await;
        assert_eq!((signed_in, session.get("/console/queues").await.status), (status, page_status), "{typed}");
    }
    let asked = browser(&broker, &format!("regent_token={expired}")).get("/console/jobs?state=dead").await.expect(401);
    assert!(asked.text.contains(r#"name="to" value="jobs?state=dead""#), "{}", asked.text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_gets_the_buttons_and_the_actions_of_its_role() {
    let db = Database::fresh().await;
    let broker = guarded(&db).await;
    let application = broker.with(&[("authorization", &format!("Bearer {}", token("admin", 3_600)))]);
    give_up(&application, "q", "p", "g", &[("a", "x")]).await;
    for (role, buttons) in
        [(Access::ReadOnly, [false, false]), (Access::ReadWrite, [true, false]), (Access::Admin, [true, true])]
    {
        let (_, session) = sign_in(&broker, &token(role.into_str(), 3_600)).await;
        let html = page(&session, "dead-letters?partition=p").await.expect(200).text;
        assert_says(&html, &["ada", role.into_str(), "Sign out"]);
        assert_eq!(["replay-letters", "delete-letters"].map(|action| html.contains(action)), buttons, "{role:?}");
        // An empty form changes nothing, and only a role that may use the action is told what is missing.
        for route in
            table::all().filter(|route| route.is_page && route.method == Method::Post && route.access != Access::Public)
        {
            let status = post(&session, route.path.trim_start_matches("/console/"), &[]).await.status;
            assert_eq!(status == 403, route.access > role, "{} as {role:?}: {status}", route.path);
        }
    }
    assert_eq!(db.dead_letters().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_behind_a_tls_proxy_has_a_secure_cookie_and_can_act() {
    let db = Database::fresh().await;
    let broker = guarded(&db).await;
    let proxy = Https::in_front_of(&format!("http://{}", broker.address)).await;
    let send = async |page: &str, origin: &str, cookie: &str, form: &str| {
        let host = proxy.url.trim_start_matches("https://");
        let head = format!("Host: {host}\r\nOrigin: {origin}\r\nCookie: {cookie}\r\nContent-Length: {}", form.len());
        proxy.exchange(&format!("POST /console/{page} HTTP/1.1\r\n{head}\r\nConnection: close\r\n\r\n{form}")).await
    };
    let signed_in = send("sign-in", &proxy.url, "other=1", &format!("token={}&to=queues", token("admin", 3_600))).await;
    // A relative address keeps the proxy's scheme and host.
    assert!(signed_in.starts_with("HTTP/1.1 303") && signed_in.contains("location: ./queues\r"), "{signed_in}");
    let cookie = captured(&signed_in, "set-cookie: (regent_token=[^;]+); HttpOnly; SameSite=Lax; Secure").remove(0);
    for (origin, status, queues) in [("https://elsewhere.example", 403, 0), (proxy.url.as_str(), 200, 1)] {
        let response = send("create-queue", origin, &cookie, "name=q").await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        assert_eq!(db.queue_names().await.len(), queues);
    }
}
