//! The settings of Azure Blob Storage: from cluster.toml, and otherwise from the variables of Azure's tools.

use std::sync::Arc;

use api::config::AzureSection;
use api::ids::Secret;
use object_store::azure::{AzureConfigKey as Key, AzureCredential, MicrosoftAzureBuilder};

use super::lent::Lent;
use super::{Backend, Variables, check_offline};
use crate::error::{Place, StoreError};
use crate::s3::{check_endpoint, given, is_true, retries};
use crate::transport::{self, Authorities};

/// Names the service of managed identities.
const IDENTITY_VARIABLE: &str = "IDENTITY_ENDPOINT";
/// The variables with secrets, which [`settled`] moves into the settings.
pub(super) const SECRET_VARIABLES: [&str; 5] = [
    "AZURE_CLIENT_SECRET",
    "AZURE_STORAGE_ACCOUNT_KEY",
    "AZURE_STORAGE_CONNECTION_STRING",
    "AZURE_STORAGE_KEY",
    "AZURE_STORAGE_SAS_TOKEN",
];
/// Variables that describe a service principal, a workload identity or a managed identity.
const IDENTITY: [(&str, Key); 6] = [
    ("AZURE_CLIENT_ID", Key::ClientId),
    ("AZURE_TENANT_ID", Key::AuthorityId),
    ("AZURE_CLIENT_SECRET", Key::ClientSecret),
    ("AZURE_FEDERATED_TOKEN_FILE", Key::FederatedTokenFile),
    ("AZURE_AUTHORITY_HOST", Key::AuthorityHost),
    (IDENTITY_VARIABLE, Key::MsiEndpoint),
];

/// The settings from all sources. It has no `Debug`, because of the secrets.
struct Settings {
    account: String,
    server: String,
    credentials: Vec<(Key, String)>,
    /// Whether the instance's metadata service must provide the credentials.
    asks_instance: bool,
}

/// A container, and the address of its account.
pub(super) fn open(
    section: &AzureSection,
    name: &str,
    variable: Variables<'_>,
) -> Result<(Arc<dyn Backend>, String), StoreError> {
    let Settings { account, server, credentials, asks_instance } =
        resolve(section, name, variable)?;
    if asks_instance {
        check_offline("Azure's metadata service", "azure", IDENTITY_VARIABLE)?;
    }
    let builder = MicrosoftAzureBuilder::new()
        .with_account(account)
        .with_container_name(name)
        .with_endpoint(server.clone())
        .with_retry(retries())
        .with_client_options(transport::options(&server))
        .with_http_connector(Authorities::default());
    let has_key = credentials.iter().any(|it| matches!(it.0, Key::AccessKey | Key::SasKey));
    let builder = match crate::broker::is_installed() && !has_key {
        true => builder.with_credentials(Arc::new(Lent {
            bucket: format!("az://{name}"),
            credential: AzureCredential::BearerToken,
        })),
        false => credentials.into_iter().fold(builder, |all, (key, it)| all.with_config(key, it)),
    };
    let store = builder.build().map_err(|error| place(name, &server).wrong_credentials(&error))?;
    let store: Arc<dyn Backend> = Arc::new(store);
    Ok((store, server))
}

/// The settings with which a process that lacks [`SECRET_VARIABLES`] finds the same account and credentials.
pub(super) fn settled(section: &AzureSection, variable: Variables<'_>) -> AzureSection {
    let Ok(Settings { account, server, credentials, .. }) = resolve(section, "", variable) else {
        return section.clone();
    };
    let secret =
        |key: Key| credentials.iter().find(|it| it.0 == key).map(|it| Secret::new(it.1.clone()));
    AzureSection {
        account,
        access_key: secret(Key::AccessKey),
        sas_token: secret(Key::SasKey),
        client_secret: secret(Key::ClientSecret),
        endpoint: server,
        allow_http: section.allow_http,
    }
}

fn place(name: &str, server: &str) -> Place {
    Place::Bucket { bucket: format!("az://{name}"), endpoint: server.to_owned() }
}

/// A field of a connection string: `Name=value;Name=value`.
fn field(connection: &str, name: &str) -> Option<String> {
    let mut fields = connection.split(';').filter_map(|field| field.split_once('='));
    fields.find(|(own, _)| own.trim().eq_ignore_ascii_case(name)).and_then(|it| given(it.1.trim()))
}

fn resolve(
    section: &AzureSection,
    name: &str,
    variable: Variables<'_>,
) -> Result<Settings, StoreError> {
    let first = |names: &[&str]| names.iter().find_map(|name| variable(name));
    // That of another account must lend it neither its server nor its key.
    let connection = variable("AZURE_STORAGE_CONNECTION_STRING").filter(|text| {
        section.account.is_empty()
            || field(text, "AccountName").is_none_or(|it| it == section.account)
    });
    let field = |name: &str| field(connection.as_deref()?, name);
    let endpoint = given(&section.endpoint).or_else(|| field("BlobEndpoint"));
    let in_endpoint =
        || Some(endpoint.as_ref()?.split_once("://")?.1.split_once(".blob.")?.0.to_owned());
    let account = given(&section.account)
        .or_else(|| field("AccountName"))
        .or_else(in_endpoint)
        .or_else(|| first(&["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"]));
    let Some(account) = account.filter(|it| it.bytes().all(|byte| byte.is_ascii_alphanumeric()))
    else {
        return Err(StoreError::Settings(format!(
            "`az://{name}` needs the name of its storage account, with letters and digits: set `account` \
             under [store.azure] in cluster.toml, AZURE_STORAGE_ACCOUNT or AZURE_STORAGE_CONNECTION_STRING"
        )));
    };
    let suffix = field("EndpointSuffix").unwrap_or_else(|| "core.windows.net".to_owned());
    let server = endpoint.unwrap_or_else(|| format!("https://{account}.blob.{suffix}"));
    let server = server.trim_end_matches('/').to_owned();
    check_endpoint(("Azure", "azure"), &server, section.allow_http)?;

    let revealed = |secret: &Option<Secret>| given(secret.as_ref()?.reveal());
    let keys = [
        (Key::AccessKey, revealed(&section.access_key)),
        (Key::SasKey, revealed(&section.sas_token)),
        (Key::AccessKey, field("AccountKey")),
        (Key::SasKey, field("SharedAccessSignature")),
        (Key::AccessKey, first(&["AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"])),
        (Key::SasKey, variable("AZURE_STORAGE_SAS_TOKEN")),
        (Key::UseAzureCli, is_true(variable("AZURE_USE_AZURE_CLI")).then(|| "true".to_owned())),
    ];
    if let Some(found) = keys.into_iter().find_map(|(key, value)| Some((key, value?))) {
        return Ok(Settings { account, server, credentials: vec![found], asks_instance: false });
    }
    let own = |key: Key| revealed(&section.client_secret).filter(|_| key == Key::ClientSecret);
    let found = |(name, key): (&str, Key)| Some((key, own(key).or_else(|| variable(name))?));
    let credentials: Vec<(Key, String)> = IDENTITY.into_iter().filter_map(found).collect();
    let has = |key: Key| credentials.iter().any(|it| it.0 == key);
    let is_principal = has(Key::ClientId)
        && has(Key::AuthorityId)
        && (has(Key::ClientSecret) || has(Key::FederatedTokenFile));
    let asks_instance = !is_principal && !has(Key::MsiEndpoint);
    // Other servers have no metadata service, and asking for it would take long.
    if asks_instance && !server.contains(".blob.") {
        return Err(StoreError::Denied { place: place(name, &server), code: "none given".into() });
    }
    Ok(Settings { account, server, credentials, asks_instance })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(section: &AzureSection, variables: &[(&str, &str)]) -> Result<Settings, String> {
        let find = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        resolve(section, "box", &find).map_err(|error| error.to_string())
    }

    #[test]
    fn a_connection_string_counts_only_for_its_own_account() {
        let text = "DefaultEndpointsProtocol=https; accountname=one;AccountKey=a2V5==;EndpointSuffix=core.example;";
        let connection = [("AZURE_STORAGE_CONNECTION_STRING", text)];
        let found = resolved(&AzureSection::default(), &connection).expect("resolves");
        assert_eq!((&*found.account, &*found.server), ("one", "https://one.blob.core.example"));
        assert_eq!(found.credentials, [(Key::AccessKey, "a2V5==".to_owned())]);

        let other = AzureSection { account: "two".into(), ..AzureSection::default() };
        let found = resolved(&other, &connection).expect("resolves");
        assert_eq!(found.server, "https://two.blob.core.windows.net");
        assert!(found.credentials.is_empty() && found.asks_instance);

        let text =
            "BlobEndpoint=https://three.blob.core.windows.net/;SharedAccessSignature=sv=1&sig=x";
        let connection = [("AZURE_STORAGE_CONNECTION_STRING", text)];
        let found = resolved(&AzureSection::default(), &connection).expect("resolves");
        assert_eq!(found.account, "three");
        assert_eq!(found.credentials, [(Key::SasKey, "sv=1&sig=x".to_owned())]);
    }

    #[test]
    fn settled_settings_mean_the_same_without_the_secret_variables() {
        let account = ("AZURE_STORAGE_ACCOUNT", "one");
        let principal = [("AZURE_CLIENT_ID", "id"), ("AZURE_TENANT_ID", "tenant"), account];
        let connection = "AccountName=two;AccountKey=hidden;BlobEndpoint=https://lan/two";
        for secret in SECRET_VARIABLES {
            let value = if secret.ends_with("STRING") { connection } else { "hidden" };
            let all = [&principal[..], &[(secret, value)]].concat();
            let find = |name: &str| all.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
            let own = resolved(&AzureSection::default(), &all).expect("resolves");
            let child =
                resolved(&settled(&AzureSection::default(), &find), &principal).expect("resolves");
            assert!(own.credentials.iter().any(|it| it.1 == "hidden"), "{secret}");
            assert_eq!(
                (child.account, child.server, child.credentials),
                (own.account, own.server, own.credentials)
            );
        }
    }

    #[test]
    fn missing_and_unsafe_settings_are_refused() {
        for (account, endpoint, words) in [
            ("", "", "`account`"),
            ("other.example/", "", "`account`"),
            ("one", "http://lan/one", "allow_http"),
            ("one", "https://lan/one?sig=hidden", "without user, query"),
            ("one", "http://127.0.0.1:10000/one", "none given"),
        ] {
            let (account, endpoint) = (account.into(), endpoint.into());
            let section = AzureSection { account, endpoint, ..AzureSection::default() };
            let text = resolved(&section, &[]).err().expect("refused");
            assert!(text.contains(words) && !text.contains("hidden"), "{text}");
        }
    }
}
