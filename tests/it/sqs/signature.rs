//! Signs requests with Signature V4. It shares no code and no hash library with the broker's verifier.

use openssl::hash::MessageDigest;
use openssl::pkey::PKey;
use openssl::sha::sha256;
use openssl::sign::Signer;
use reqwest::Request;
use serde::Deserialize;

#[derive(Clone, Deserialize)]
pub struct Key {
    #[serde(rename = "accessKeyId")]
    pub id: String,
    #[serde(rename = "secretAccessKey")]
    pub secret: String,
}

pub fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let key = PKey::hmac(key).unwrap();
    let mut signer = Signer::new(MessageDigest::sha256(), &key).unwrap();
    signer.update(text.as_bytes()).unwrap();
    signer.sign_to_vec().unwrap()
}

fn time_in(minutes: i64) -> String {
    (chrono::Utc::now() + chrono::Duration::minutes(minutes)).format("%Y%m%dT%H%M%SZ").to_string()
}

/// The region differs from the broker's on purpose.
fn scope_at(time: &str) -> String {
    format!("{}/eu-north-1/sqs/aws4_request", &time[..8])
}

impl Key {
    /// Signs with a clock that is `minutes_ahead`, and covers all headers except `unsigned`. A query must be in canonical form.
    pub fn sign(&self, request: &mut Request, minutes_ahead: i64, unsigned: &str) {
        let time = time_in(minutes_ahead);
        let url = request.url().clone();
        request.headers_mut().insert("host", url.authority().parse().unwrap());
        request.headers_mut().insert("x-amz-date", time.parse().unwrap());
        let headers = request.headers().clone();
        let mut names: Vec<&str> = headers.keys().map(|name| name.as_str()).filter(|name| *name != unsigned).collect();
        names.sort_unstable();
        let lines: Vec<String> =
            names.iter().map(|name| format!("{name}:{}\n", headers[*name].to_str().unwrap())).collect();
        let (lines, names, query) = (lines.concat(), names.join(";"), url.query().unwrap_or_default());
        let body = hex::encode(sha256(request.body().and_then(|body| body.as_bytes()).unwrap_or_default()));
        let canonical = format!("{}\n{}\n{query}\n{lines}\n{names}\n{body}", request.method(), url.path());
        let (scope, signature) = (scope_at(&time), self.signature(&time, &canonical));
        let value =
            format!("AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}", self.id);
        request.headers_mut().insert("authorization", value.parse().unwrap());
    }

    /// The path and query of a presigned `ListQueues`.
    pub fn presign(&self, host: &str, minutes_ahead: i64, lifetime: &str) -> String {
        let time = time_in(minutes_ahead);
        let credential = format!("{}/{}", self.id, scope_at(&time)).replace('/', "%2F");
        let query = format!(
            "Action=ListQueues&X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={credential}&X-Amz-Date={time}\
             &X-Amz-Expires={lifetime}&X-Amz-SignedHeaders=host"
        );
        let canonical = format!("GET\n/\n{query}\nhost:{host}\n\nhost\n{}", hex::encode(sha256(b"")));
        format!("/?{query}&X-Amz-Signature={}", self.signature(&time, &canonical))
    }

    fn signature(&self, time: &str, canonical: &str) -> String {
        let scope = scope_at(time);
        let key = scope.split('/').fold(format!("AWS4{}", self.secret).into_bytes(), |key, part| hmac(&key, part));
        let digest = hex::encode(sha256(canonical.as_bytes()));
        hex::encode(hmac(&key, &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{digest}")))
    }
}
