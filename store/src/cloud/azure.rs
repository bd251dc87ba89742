//! Configures Azure Blob Storage from cluster.toml, falling back to the environment variables of
//! Azure's tools.

use std::sync::Arc;

use api::config::AzureSection;
use api::ids::Secret;
use object_store::azure::{AzureConfigKey as Key, AzureCredential, MicrosoftAzureBuilder};

use super::broker_tokens::BrokerTokenProvider;
use super::{CloudBackend, EnvLookup, check_offline};
use crate::error::{StoreError, StoreLocation};
use crate::s3::{check_endpoint, is_true, non_empty, retry_config};
use crate::transport::{self, CaBundle};

/// The variable that sets the managed identity endpoint.
const IDENTITY_VARIABLE: &str = "IDENTITY_ENDPOINT";
/// The variables that hold secrets, which [`resolve_into_config`] copies into the configuration.
pub(super) const SECRET_VARIABLES: [&str; 5] = [
    "AZURE_CLIENT_SECRET",
    "AZURE_STORAGE_ACCOUNT_KEY",
    "AZURE_STORAGE_CONNECTION_STRING",
    "AZURE_STORAGE_KEY",
    "AZURE_STORAGE_SAS_TOKEN",
];
/// Variables that describe a service principal, a workload identity or a managed identity.
const IDENTITY_SETTINGS: [(&str, Key); 6] = [
    ("AZURE_CLIENT_ID", Key::ClientId),
    ("AZURE_TENANT_ID", Key::AuthorityId),
    ("AZURE_CLIENT_SECRET", Key::ClientSecret),
    ("AZURE_FEDERATED_TOKEN_FILE", Key::FederatedTokenFile),
    ("AZURE_AUTHORITY_HOST", Key::AuthorityHost),
    (IDENTITY_VARIABLE, Key::MsiEndpoint),
];

/// Settings merged from all sources. Deliberately not `Debug`, because they contain secrets.
struct ResolvedSettings {
    account: String,
    server: String,
    credentials: Vec<(Key, String)>,
    /// Whether the instance's metadata service must provide the credentials.
    uses_instance_metadata: bool,
}

/// Opens a container and returns it with its account's endpoint.
pub(super) fn open(
    config: &AzureSection,
    name: &str,
    env_var: EnvLookup<'_>,
) -> Result<(Arc<dyn CloudBackend>, String), StoreError> {
    let ResolvedSettings { account, server, credentials, uses_instance_metadata } =
        resolve_settings(config, name, env_var)?;
    if uses_instance_metadata {
        check_offline("Azure's metadata service", "azure", IDENTITY_VARIABLE)?;
    }

    let builder = MicrosoftAzureBuilder::new()
        .with_account(account)
        .with_container_name(name)
        .with_endpoint(server.clone())
        .with_retry(retry_config())
        .with_client_options(transport::client_options(&server))
        .with_http_connector(CaBundle::default());

    let has_key = credentials.iter().any(|it| matches!(it.0, Key::AccessKey | Key::SasKey));
    // A sandboxed task gets its tokens from its broker, the process that holds the credentials.
    let builder = match crate::broker::is_installed() && !has_key {
        true => builder.with_credentials(Arc::new(BrokerTokenProvider {
            bucket: format!("az://{name}"),
            to_credential: AzureCredential::BearerToken,
        })),
        false => credentials
            .into_iter()
            .fold(builder, |builder, (key, value)| builder.with_config(key, value)),
    };

    let store = builder
        .build()
        .map_err(|error| container_location(name, &server).invalid_credentials_error(&error))?;
    let store: Arc<dyn CloudBackend> = Arc::new(store);
    Ok((store, server))
}

/// Returns a configuration that resolves to the same account and credentials in a process without
/// [`SECRET_VARIABLES`].
pub(super) fn resolve_into_config(config: &AzureSection, env_var: EnvLookup<'_>) -> AzureSection {
    let Ok(ResolvedSettings { account, server, credentials, .. }) =
        resolve_settings(config, "", env_var)
    else {
        return config.clone();
    };

    let secret =
        |key: Key| credentials.iter().find(|it| it.0 == key).map(|it| Secret::new(it.1.clone()));
    AzureSection {
        account,
        access_key: secret(Key::AccessKey),
        sas_token: secret(Key::SasKey),
        client_secret: secret(Key::ClientSecret),
        endpoint: server,
        allow_http: config.allow_http,
    }
}

fn container_location(name: &str, server: &str) -> StoreLocation {
    StoreLocation::Bucket { bucket: format!("az://{name}"), endpoint: server.to_owned() }
}

/// Extracts a field from a connection string of the form `Name=value;Name=value`.
fn connection_string_field(connection: &str, name: &str) -> Option<String> {
    let mut fields = connection.split(';').filter_map(|field| field.split_once('='));
    fields
        .find(|(field_name, _)| field_name.trim().eq_ignore_ascii_case(name))
        .and_then(|it| non_empty(it.1.trim()))
}

fn resolve_settings(
    config: &AzureSection,
    name: &str,
    env_var: EnvLookup<'_>,
) -> Result<ResolvedSettings, StoreError> {
    let first_env_var = |names: &[&str]| names.iter().find_map(|name| env_var(name));
    // Ignore a connection string for another account, so that neither its endpoint nor its key is
    // used.
    let connection = env_var("AZURE_STORAGE_CONNECTION_STRING").filter(|text| {
        config.account.is_empty()
            || connection_string_field(text, "AccountName").is_none_or(|it| it == config.account)
    });
    let field = |name: &str| connection_string_field(connection.as_deref()?, name);

    let endpoint = non_empty(&config.endpoint).or_else(|| field("BlobEndpoint"));
    let account_from_endpoint =
        || Some(endpoint.as_ref()?.split_once("://")?.1.split_once(".blob.")?.0.to_owned());
    let account = non_empty(&config.account)
        .or_else(|| field("AccountName"))
        .or_else(account_from_endpoint)
        .or_else(|| first_env_var(&["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"]));
    let Some(account) = account.filter(|it| it.bytes().all(|byte| byte.is_ascii_alphanumeric()))
    else {
        return Err(StoreError::Settings(format!(
            "`az://{name}` needs a storage account name made of letters and digits: set `account` \
             under [store.azure] in cluster.toml, AZURE_STORAGE_ACCOUNT or \
             AZURE_STORAGE_CONNECTION_STRING"
        )));
    };

    let suffix = field("EndpointSuffix").unwrap_or_else(|| "core.windows.net".to_owned());
    let server = endpoint.unwrap_or_else(|| format!("https://{account}.blob.{suffix}"));
    let server = server.trim_end_matches('/').to_owned();
    check_endpoint("Azure", "azure", &server, config.allow_http)?;

    let reveal = |secret: &Option<Secret>| non_empty(secret.as_ref()?.reveal());
    // These are in order of precedence. The first that is set wins.
    let keys = [
        (Key::AccessKey, reveal(&config.access_key)),
        (Key::SasKey, reveal(&config.sas_token)),
        (Key::AccessKey, field("AccountKey")),
        (Key::SasKey, field("SharedAccessSignature")),
        (Key::AccessKey, first_env_var(&["AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"])),
        (Key::SasKey, env_var("AZURE_STORAGE_SAS_TOKEN")),
        (Key::UseAzureCli, is_true(env_var("AZURE_USE_AZURE_CLI")).then(|| "true".to_owned())),
    ];
    if let Some(credential) = keys.into_iter().find_map(|(key, value)| Some((key, value?))) {
        return Ok(ResolvedSettings {
            account,
            server,
            credentials: vec![credential],
            uses_instance_metadata: false,
        });
    }

    let configured_secret =
        |key: Key| reveal(&config.client_secret).filter(|_| key == Key::ClientSecret);
    let look_up =
        |(name, key): (&str, Key)| Some((key, configured_secret(key).or_else(|| env_var(name))?));
    let credentials: Vec<(Key, String)> =
        IDENTITY_SETTINGS.into_iter().filter_map(look_up).collect();
    let has_credential = |key: Key| credentials.iter().any(|it| it.0 == key);
    let is_service_principal = has_credential(Key::ClientId)
        && has_credential(Key::AuthorityId)
        && (has_credential(Key::ClientSecret) || has_credential(Key::FederatedTokenFile));
    let uses_instance_metadata = !is_service_principal && !has_credential(Key::MsiEndpoint);

    // Non-Azure endpoints have no metadata service, and probing for one would be slow.
    if uses_instance_metadata && !server.contains(".blob.") {
        return Err(StoreError::Denied {
            location: container_location(name, &server),
            code: "none given".into(),
        });
    }
    Ok(ResolvedSettings { account, server, credentials, uses_instance_metadata })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve_with_env(
        config: &AzureSection,
        variables: &[(&str, &str)],
    ) -> Result<ResolvedSettings, String> {
        let env_var =
            |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        resolve_settings(config, "box", &env_var).map_err(|error| error.to_string())
    }

    #[test]
    fn connection_string_applies_only_to_its_own_account() {
        let text = "DefaultEndpointsProtocol=https; accountname=one;AccountKey=a2V5==;EndpointSuffix=core.example;";
        let connection = [("AZURE_STORAGE_CONNECTION_STRING", text)];
        let settings = resolve_with_env(&AzureSection::default(), &connection).expect("resolves");
        assert_eq!(
            (&*settings.account, &*settings.server),
            ("one", "https://one.blob.core.example")
        );
        assert_eq!(settings.credentials, [(Key::AccessKey, "a2V5==".to_owned())]);

        let other_account = AzureSection { account: "two".into(), ..AzureSection::default() };
        let settings = resolve_with_env(&other_account, &connection).expect("resolves");
        assert_eq!(settings.server, "https://two.blob.core.windows.net");
        assert!(settings.credentials.is_empty() && settings.uses_instance_metadata);

        let text =
            "BlobEndpoint=https://three.blob.core.windows.net/;SharedAccessSignature=sv=1&sig=x";
        let connection = [("AZURE_STORAGE_CONNECTION_STRING", text)];
        let settings = resolve_with_env(&AzureSection::default(), &connection).expect("resolves");
        assert_eq!(settings.account, "three");
        assert_eq!(settings.credentials, [(Key::SasKey, "sv=1&sig=x".to_owned())]);
    }

    #[test]
    fn resolved_config_works_without_the_secret_variables() {
        let account = ("AZURE_STORAGE_ACCOUNT", "one");
        let principal = [("AZURE_CLIENT_ID", "id"), ("AZURE_TENANT_ID", "tenant"), account];
        let connection = "AccountName=two;AccountKey=hidden;BlobEndpoint=https://lan/two";
        for secret in SECRET_VARIABLES {
            let value = if secret.ends_with("STRING") { connection } else { "hidden" };
            let all_variables = [&principal[..], &[(secret, value)]].concat();
            let env_var =
                |name: &str| all_variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
            let parent =
                resolve_with_env(&AzureSection::default(), &all_variables).expect("resolves");
            let child = resolve_with_env(
                &resolve_into_config(&AzureSection::default(), &env_var),
                &principal,
            )
            .expect("resolves");

            assert!(parent.credentials.iter().any(|it| it.1 == "hidden"), "{secret}");
            assert_eq!(
                (child.account, child.server, child.credentials),
                (parent.account, parent.server, parent.credentials)
            );
        }
    }

    #[test]
    fn missing_and_unsafe_settings_are_rejected() {
        for (account, endpoint, expected_text) in [
            ("", "", "`account`"),
            ("other.example/", "", "`account`"),
            ("one", "http://lan/one", "allow_http"),
            ("one", "https://lan/one?sig=hidden", "without user, query"),
            ("one", "http://127.0.0.1:10000/one", "none given"),
        ] {
            let account = account.into();
            let endpoint = endpoint.into();
            let config = AzureSection { account, endpoint, ..AzureSection::default() };
            let message = resolve_with_env(&config, &[]).err().expect("refused");
            assert!(message.contains(expected_text) && !message.contains("hidden"), "{message}");
        }
    }
}
