//! `cluster certs`: creates certificates and a token for a cluster of several hosts.

use api::Name;

use crate::args::{Certs, Global};
use crate::certificates::{Authority, ensure_token};
use crate::error::Result;
use crate::output;

/// Creates what is missing and keeps what exists.
pub fn create(global: &Global, args: &Certs) -> Result<()> {
    let hosts: Vec<Name> =
        args.hosts.iter().map(|host| host.parse()).collect::<std::result::Result<_, _>>()?;
    let authority = Authority::open(&args.output)?;
    ensure_token(&args.output.join("token"))?;
    for host in &hosts {
        let tls = authority.issue(host.as_str(), &args.names)?;
        let document = serde_json::json!({ "host": host, "tls": tls });
        let text = format!("{host}: {} and {}", tls.certificate.display(), tls.key.display());
        output::result(global, &document, &text);
    }
    if !global.json {
        output::line(&format!(
            "copy `ca.pem`, `token` and the host's two files to each host; keep \
             `{}` secret, because it can sign new certificates",
            args.output.join("ca.key").display()
        ));
    }
    Ok(())
}
