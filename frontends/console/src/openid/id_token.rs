//! Checks an ID token, as section 3.1.3.7 of OpenID Connect Core demands.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde::Deserialize;
use serde_json::{Map, Value};

/// By how much the clocks of the provider and this host may differ.
const LEEWAY_SECONDS: f64 = 120.0;

pub(super) type Claims = Map<String, Value>;

/// A public key of the provider (RFC 7517). Its numbers are in base64url.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Key {
    kty: String,
    crv: String,
    alg: Option<String>,
    #[serde(rename = "use")]
    purpose: Option<String>,
    n: String,
    e: String,
    x: String,
    y: String,
}

/// What a token must say.
pub(super) struct Expected<'a> {
    pub(super) issuer: &'a str,
    pub(super) client: &'a str,
    pub(super) nonce: &'a str,
    pub(super) now_seconds: u64,
}

fn decode(text: &str) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).unwrap_or_default()
}

impl Key {
    /// Only algorithms with a public key are known, so a token cannot choose `none` or a shared secret.
    fn has_signed(&self, algorithm: &str, text: &[u8], signed: &[u8]) -> bool {
        let rsa = |parameters: &RsaParameters| {
            let (n, e) = (decode(&self.n), decode(&self.e));
            // Some providers write a zero for the sign.
            let n = n.strip_prefix(&[0]).unwrap_or(&n);
            RsaPublicKeyComponents { n, e: &e[..] }.verify(parameters, text, signed).is_ok()
        };
        let curve = |algorithm: &'static dyn VerificationAlgorithm, form: &[u8]| {
            let point = [form.to_vec(), decode(&self.x), decode(&self.y)].concat();
            UnparsedPublicKey::new(algorithm, point).verify(text, signed).is_ok()
        };
        let fits = self.purpose.as_deref().is_none_or(|it| it == "sig")
            && self.alg.as_deref().is_none_or(|it| it == algorithm);
        fits && match (algorithm, self.kty.as_str(), self.crv.as_str()) {
            ("RS256", "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            ("RS384", "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            ("RS512", "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            ("PS256", "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            ("ES256", "EC", "P-256") => curve(&signature::ECDSA_P256_SHA256_FIXED, &[4]),
            ("ES384", "EC", "P-384") => curve(&signature::ECDSA_P384_SHA384_FIXED, &[4]),
            ("EdDSA" | "Ed25519", "OKP", "Ed25519") => curve(&signature::ED25519, &[]),
            _ => false,
        }
    }
}

/// The claims of a token that one of the keys has signed for this sign-in.
pub(super) fn verify(token: &str, keys: &[Key], expected: &Expected<'_>) -> Result<Claims, String> {
    let unreadable = "the ID token is damaged or encrypted";
    let [head, body, signed] = Vec::from_iter(token.split('.'))[..] else {
        return Err(unreadable.into());
    };
    let read = |part: &str| serde_json::from_slice::<Claims>(&decode(part)).map_err(|_| unreadable);
    let (header, claims) = (read(head)?, read(body)?);
    let algorithm = header.get("alg").and_then(Value::as_str).unwrap_or_default();
    let (text, signed) = (format!("{head}.{body}"), decode(signed));
    if header.contains_key("crit")
        || !keys.iter().any(|key| key.has_signed(algorithm, text.as_bytes(), &signed))
    {
        return Err(format!(
            "no key of the provider has signed the ID token with `{algorithm:.20}`; expected RS256, RS384, RS512, PS256, \
             ES256, ES384 or EdDSA"
        ));
    }
    let claim = |name: &str| claims.get(name).unwrap_or(&Value::Null);
    let audience =
        claim("aud").as_array().map_or(std::slice::from_ref(claim("aud")), Vec::as_slice);
    let is_ours = match claim("azp") {
        Value::Null => audience.len() == 1,
        party => party == expected.client,
    };
    let now = expected.now_seconds as f64;
    let mistake = if claim("iss") != expected.issuer {
        "is from another provider"
    } else if !is_ours || !audience.iter().any(|it| it == expected.client) {
        "is for another client"
    } else if claim("nonce") != expected.nonce {
        "is for another sign-in"
    } else if claim("exp").as_f64().is_none_or(|end| end + LEEWAY_SECONDS <= now) {
        "has expired; compare the clocks of the provider and the coordinator"
    } else if claim("nbf").as_f64().is_some_and(|start| start - LEEWAY_SECONDS > now) {
        "is not valid yet; compare the clocks of the provider and the coordinator"
    } else if claim("sub").as_str().is_none_or(str::is_empty) {
        "names nobody"
    } else {
        return Ok(claims);
    };
    Err(format!("the ID token {mistake}"))
}

#[cfg(test)]
mod tests {
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_unchanged_token_for_this_sign_in_passes() {
        let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("a key");
        let x = encode(pair.public_key().as_ref());
        let keys =
            [Key::default(), Key { kty: "OKP".into(), crv: "Ed25519".into(), x, ..Key::default() }];
        let expected = Expected { issuer: "i", client: "c", nonce: "n", now_seconds: 1_000 };
        let token = |algorithm: &str, name: &str, value: Value| {
            let mut claims =
                json!({ "iss": "i", "aud": "c", "nonce": "n", "sub": "s", "exp": 1_001 });
            claims[name] = value;
            let parts =
                [json!({ "alg": algorithm }), claims].map(|it| encode(it.to_string().as_bytes()));
            let text = parts.join(".");
            format!("{text}.{}", encode(pair.sign(text.as_bytes()).as_ref()))
        };
        for (algorithm, name, value, mistake) in [
            ("none", "aud", json!("c"), "no key"),
            ("HS256", "aud", json!("c"), "no key"),
            ("EdDSA", "iss", json!("i/"), "another provider"),
            ("EdDSA", "aud", json!("d"), "another client"),
            ("EdDSA", "aud", json!(["c", "d"]), "another client"),
            ("EdDSA", "azp", json!("d"), "another client"),
            ("EdDSA", "nonce", json!(null), "another sign-in"),
            ("EdDSA", "exp", json!(880), "has expired"),
            ("EdDSA", "exp", json!(null), "has expired"),
            ("EdDSA", "nbf", json!(1_121), "not valid yet"),
            ("EdDSA", "sub", json!(""), "names nobody"),
        ] {
            let refused = verify(&token(algorithm, name, value), &keys, &expected).expect_err(name);
            assert!(refused.contains(mistake), "{name}: {refused}");
        }
        let good = token("EdDSA", "aud", json!(["c"]));
        assert_eq!(verify(&good, &keys, &expected).expect("valid")["sub"], "s");
        for at in 0..good.len() {
            let changed = format!("{}A{}", &good[..at], &good[at + 1..]);
            assert!(changed == good || verify(&changed, &keys, &expected).is_err(), "{changed}");
            assert!(verify(&good[..at], &keys, &expected).is_err());
        }
    }
}
