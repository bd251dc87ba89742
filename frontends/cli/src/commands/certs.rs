//! `cluster certs`: creates and renews certificates, and creates a token, for a cluster of several hosts.

use api::Name;

use crate::args::{CertsArgs, GlobalArgs};
use crate::certificates::{CertificateAuthority, ensure_token, read_authorities};
use crate::error::Result;
use crate::output;

/// Creates the missing files. Existing ones are kept, unless renewal is requested.
pub fn create_certificates(global: &GlobalArgs, args: &CertsArgs) -> Result<()> {
    let hosts: Vec<Name> = args.hosts.iter().map(|host| host.parse()).collect::<Result<_, _>>()?;
    if args.new_authority || args.drop_former_authorities {
        return change_authority(global, args);
    }

    if args.renew {
        // Fail if there is no certificate authority. `open` would create a new one, whose
        // certificates no host would trust.
        read_authorities(&args.output)?;
    }
    let authority = CertificateAuthority::open(&args.output)?;
    ensure_token(&args.output.join("token"))?;

    for host in &hosts {
        let tls = match args.renew {
            true => authority.renew(host.as_str(), &args.names)?,
            false => authority.issue(host.as_str(), &args.names)?,
        };
        let document = serde_json::json!({ "host": host, "tls": tls });
        let message = format!("{host}: {} and {}", tls.certificate.display(), tls.key.display());
        output::print_result(global, &document, &message);
    }

    if !global.json {
        output::print_line(&format!(
            "copy `ca.pem`, `token` and the host's two files to each host; keep \
             `{}` secret, because it can sign new certificates",
            args.output.join("ca.key").display()
        ));
    }
    Ok(())
}

fn change_authority(global: &GlobalArgs, args: &CertsArgs) -> Result<()> {
    let next_step = match args.new_authority {
        true => CertificateAuthority::rotate(&args.output)
            .map(|_| ", and then renew their certificates")?,
        false => CertificateAuthority::drop_previous_authorities(&args.output).map(|()| "")?,
    };

    let ca_path = args.output.join("ca.pem");
    let message = format!("copy `{}` to all hosts{next_step}", ca_path.display());
    output::print_result(global, &serde_json::json!({ "ca": ca_path }), &message);
    Ok(())
}
