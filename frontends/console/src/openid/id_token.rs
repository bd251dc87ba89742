//! Validates an ID token, as required by section 3.1.3.7 of OpenID Connect Core.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde::Deserialize;
use serde_json::{Map, Value};

/// The allowed clock difference between the provider and this host.
const CLOCK_SKEW_SECONDS: f64 = 120.0;

pub(super) type Claims = Map<String, Value>;

/// One of the provider's public keys (RFC 7517). The key parameters are base64url-encoded.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct JsonWebKey {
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

/// The values that a token's claims are validated against.
pub(super) struct ExpectedClaims<'a> {
    pub(super) issuer: &'a str,
    pub(super) client_id: &'a str,
    pub(super) nonce: &'a str,
    pub(super) now_seconds: u64,
}

fn decode_base64url(text: &str) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).unwrap_or_default()
}

impl JsonWebKey {
    /// Returns whether this key signed `message`. Only asymmetric algorithms are supported, so a
    /// token cannot select `none` or a shared secret.
    fn verifies_signature(&self, algorithm: &str, message: &[u8], signature_bytes: &[u8]) -> bool {
        let verify_rsa = |parameters: &RsaParameters| {
            let n = decode_base64url(&self.n);
            let e = decode_base64url(&self.e);
            // Some providers prefix the modulus with a zero sign byte.
            let n = n.strip_prefix(&[0]).unwrap_or(&n);
            RsaPublicKeyComponents { n, e: &e[..] }
                .verify(parameters, message, signature_bytes)
                .is_ok()
        };
        let verify_curve = |algorithm: &'static dyn VerificationAlgorithm, point_prefix: &[u8]| {
            let point =
                [point_prefix.to_vec(), decode_base64url(&self.x), decode_base64url(&self.y)]
                    .concat();
            UnparsedPublicKey::new(algorithm, point).verify(message, signature_bytes).is_ok()
        };

        let is_usable = self.purpose.as_deref().is_none_or(|it| it == "sig")
            && self.alg.as_deref().is_none_or(|it| it == algorithm);
        is_usable
            && match (algorithm, self.kty.as_str(), self.crv.as_str()) {
                ("RS256", "RSA", _) => verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
                ("RS384", "RSA", _) => verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
                ("RS512", "RSA", _) => verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
                ("PS256", "RSA", _) => verify_rsa(&signature::RSA_PSS_2048_8192_SHA256),
                // The prefix 4 marks an uncompressed curve point.
                ("ES256", "EC", "P-256") => verify_curve(&signature::ECDSA_P256_SHA256_FIXED, &[4]),
                ("ES384", "EC", "P-384") => verify_curve(&signature::ECDSA_P384_SHA384_FIXED, &[4]),
                ("EdDSA" | "Ed25519", "OKP", "Ed25519") => verify_curve(&signature::ED25519, &[]),
                _ => false,
            }
    }
}

/// Returns the token's claims, if it was signed with one of `keys` and issued for this sign-in.
pub(super) fn verify(
    token: &str,
    keys: &[JsonWebKey],
    expected: &ExpectedClaims<'_>,
) -> Result<Claims, String> {
    let malformed_error = "the ID token is damaged or encrypted";
    let [encoded_header, encoded_claims, encoded_signature] = Vec::from_iter(token.split('.'))[..]
    else {
        return Err(malformed_error.into());
    };
    let parse_part = |part: &str| {
        serde_json::from_slice::<Claims>(&decode_base64url(part)).map_err(|_| malformed_error)
    };
    let header = parse_part(encoded_header)?;
    let claims = parse_part(encoded_claims)?;

    let algorithm = header.get("alg").and_then(Value::as_str).unwrap_or_default();
    let signing_input = format!("{encoded_header}.{encoded_claims}");
    let signature_bytes = decode_base64url(encoded_signature);
    // `crit` lists extensions that a verifier must understand, and none is supported here.
    if header.contains_key("crit")
        || !keys.iter().any(|key| {
            key.verifies_signature(algorithm, signing_input.as_bytes(), &signature_bytes)
        })
    {
        return Err(format!(
            "no provider key signed the ID token with `{algorithm:.20}`; expected RS256, RS384, \
             RS512, PS256, ES256, ES384 or EdDSA"
        ));
    }

    let claim = |name: &str| claims.get(name).unwrap_or(&Value::Null);
    let audience =
        claim("aud").as_array().map_or(std::slice::from_ref(claim("aud")), Vec::as_slice);
    let is_authorized_party = match claim("azp") {
        Value::Null => audience.len() == 1,
        party => party == expected.client_id,
    };

    let now = expected.now_seconds as f64;
    let reason = if claim("iss") != expected.issuer {
        "is from another provider"
    } else if !is_authorized_party || !audience.iter().any(|it| it == expected.client_id) {
        "is for another client"
    } else if claim("nonce") != expected.nonce {
        "is for another sign-in"
    } else if claim("exp").as_f64().is_none_or(|expires_at| expires_at + CLOCK_SKEW_SECONDS <= now)
    {
        "has expired; compare the clocks of the provider and the coordinator"
    } else if claim("nbf").as_f64().is_some_and(|not_before| not_before - CLOCK_SKEW_SECONDS > now)
    {
        "is not valid yet; compare the clocks of the provider and the coordinator"
    } else if claim("sub").as_str().is_none_or(str::is_empty) {
        "has no subject"
    } else {
        return Ok(claims);
    };
    Err(format!("the ID token {reason}"))
}

#[cfg(test)]
mod tests {
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_unchanged_token_for_this_sign_in_passes() {
        let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        let key_pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("a key");
        let x = encode(key_pair.public_key().as_ref());
        let keys = [
            JsonWebKey::default(),
            JsonWebKey { kty: "OKP".into(), crv: "Ed25519".into(), x, ..JsonWebKey::default() },
        ];
        let expected =
            ExpectedClaims { issuer: "i", client_id: "c", nonce: "n", now_seconds: 1_000 };
        let sign_token = |algorithm: &str, name: &str, value: Value| {
            let mut claims =
                json!({ "iss": "i", "aud": "c", "nonce": "n", "sub": "s", "exp": 1_001 });
            claims[name] = value;
            let parts =
                [json!({ "alg": algorithm }), claims].map(|it| encode(it.to_string().as_bytes()));
            let signing_input = parts.join(".");
            format!("{signing_input}.{}", encode(key_pair.sign(signing_input.as_bytes()).as_ref()))
        };

        for (algorithm, name, value, expected_error) in [
            ("none", "aud", json!("c"), "no provider key"),
            ("HS256", "aud", json!("c"), "no provider key"),
            ("EdDSA", "iss", json!("i/"), "another provider"),
            ("EdDSA", "aud", json!("d"), "another client"),
            ("EdDSA", "aud", json!(["c", "d"]), "another client"),
            ("EdDSA", "azp", json!("d"), "another client"),
            ("EdDSA", "nonce", json!(null), "another sign-in"),
            ("EdDSA", "exp", json!(880), "has expired"),
            ("EdDSA", "exp", json!(null), "has expired"),
            ("EdDSA", "nbf", json!(1_121), "not valid yet"),
            ("EdDSA", "sub", json!(""), "has no subject"),
        ] {
            let error =
                verify(&sign_token(algorithm, name, value), &keys, &expected).expect_err(name);
            assert!(error.contains(expected_error), "{name}: {error}");
        }

        let valid_token = sign_token("EdDSA", "aud", json!(["c"]));
        assert_eq!(verify(&valid_token, &keys, &expected).expect("valid")["sub"], "s");
        for index in 0..valid_token.len() {
            let tampered_token = format!("{}A{}", &valid_token[..index], &valid_token[index + 1..]);
            assert!(
                tampered_token == valid_token || verify(&tampered_token, &keys, &expected).is_err(),
                "{tampered_token}"
            );
            assert!(verify(&valid_token[..index], &keys, &expected).is_err());
        }
    }
}
