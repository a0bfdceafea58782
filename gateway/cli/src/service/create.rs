//! `isthmus service create` and `delete`: write and remove a short manifest in the local gateway's manifest directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use isthmus_api::{Problems, Service, Services, Status};
use isthmus_model::name::host::HostName;
use isthmus_model::name::{Label, ServiceName};
use isthmus_sources::{ObjectIdentity, ProblemSeverity, ReadOptions};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::update::{ManifestUpdate, update};
use crate::namespace::Namespace;
use crate::{Asker, CliError, Output, notify, print};

pub(super) const EXAMPLES: &str = "\
Run it again to change a service; it prints the changes. A flag that is left out changes nothing.
--port and --at replace the whole list.

Examples:
  # An application on this machine
  isthmus service create reviews --port 9080 --health /healthz
  # Two instances with sidecars, and a port for gRPC
  isthmus service create shop/reviews --port http=9080 --port grpc=9090 \\
    --at 10.0.7.21 --at 10.0.7.22 --sidecar
  # A database, for this cluster only
  isthmus service create shop/db --port tcp=5432 --at 10.0.7.30 --health tcp --private
  # A managed database, by its host name
  isthmus service create shop/orders --port postgres=5432 --at orders.db.example.com --health tcp
  # Later: a second instance, and for all clusters
  isthmus service create shop/db --at 10.0.7.30 --at 10.0.7.31 --no-private";

pub(super) const DELETE_EXAMPLES: &str = "\
Examples:
  isthmus service delete shop/reviews";

/// How long the gateway may take to read a file.
const READ_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long the gateway may take to listen on a new address.
const BOUND_WITHIN: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Its name: namespace/name, or a name in the namespace of -n, or else in `default`
    #[arg(value_name = "SERVICE")]
    service: String,
    /// Its port, which a new service needs. Several need names, which can say the protocol: http=9080, grpc=9090,
    /// tcp=5432
    #[arg(long, value_name = "[NAME=]PORT")]
    port: Vec<PortArgument>,
    /// An instance's address or host name. For a new service, the gateway's own address by default
    #[arg(long, value_name = "HOST", value_parser = instance)]
    at: Vec<String>,
    /// Check the instances: a path to GET, tcp for a connection, tls for a handshake, or grpc
    #[arg(long, value_name = "PATH|tcp|tls|grpc")]
    health: Option<String>,
    /// Remove the health check
    #[arg(long, conflicts_with = "health")]
    no_health: bool,
    /// The instances have sidecars
    #[arg(long)]
    sidecar: bool,
    /// The instances have no sidecars
    #[arg(long, conflicts_with = "sidecar")]
    no_sidecar: bool,
    /// Offer it to this cluster only
    #[arg(long)]
    private: bool,
    /// Offer it to other clusters too
    #[arg(long, conflicts_with = "private")]
    no_private: bool,
}

#[derive(Clone, Debug)]
struct PortArgument(Option<Label>, u16);

impl FromStr for PortArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, number) = text.split_once('=').map_or((None, text), |(name, number)| (Some(name), number));
        let name = name.map(|name| name.parse().map_err(|error| format!("{error}"))).transpose()?;
        let number = number.parse().ok().filter(|number| *number > 0);
        Ok(Self(name, number.ok_or_else(|| format!("{text:?} is not a port: write 9080 or http=9080"))?))
    }
}

/// Returns an address or a host name in its usual spelling.
fn instance(text: &str) -> Result<String, String> {
    let address = text.parse::<IpAddr>().map(|address| address.to_string());
    let spelled = address.or_else(|_| text.parse::<HostName>().map(|name| name.to_string()));
    spelled.map_err(|_| {
        "write an address or a host name, such as 10.0.7.21 or db.example.com, and its port in --port".to_owned()
    })
}

impl Args {
    /// Returns the manifest for `file`: its present content with the flags applied, or a new one.
    fn apply_to(&self, file: &Path, service: &ServiceName, own: IpAddr) -> Result<ManifestUpdate, CliError> {
        let failed = |why| CliError::Failed(format!("cannot update {}, so edit it yourself: {why}", file.display()));
        let existing = match fs::read_to_string(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| failed(error.to_string()))?,
        };
        if let Some(updated) = update(&existing, self.stated_fields(service)?).map_err(failed)? {
            return Ok(updated);
        }
        check_is_new(file, service)?;
        Ok(ManifestUpdate { text: self.manifest(service, own)? + &existing, changes: Vec::new() })
    }

    /// Returns the fields of the short form that the given flags decide. Null removes a field.
    fn stated_fields(&self, service: &ServiceName) -> Result<Value, CliError> {
        let mut stated = json!({"service": service.to_string()});
        match self.port.as_slice() {
            [] => {}
            [PortArgument(None, number)] => {
                stated["port"] = json!(number);
                stated["ports"] = Value::Null;
            }
            _ => {
                stated["port"] = Value::Null;
                stated["ports"] = self.named_ports()?.into_iter().collect();
            }
        }
        if !self.at.is_empty() {
            stated["instances"] = json!(self.at);
        }
        if self.health.is_some() || self.no_health {
            stated["health"] = json!(self.health);
        }
        if self.sidecar || self.no_sidecar {
            stated["sidecar"] = self.sidecar.into();
        }
        if self.private || self.no_private {
            stated["export"] = self.no_private.into();
        }
        Ok(stated)
    }

    fn named_ports(&self) -> Result<Vec<(&str, u16)>, CliError> {
        let named = self.port.iter().map(|PortArgument(name, number)| Some((name.as_ref()?.as_str(), *number)));
        let named: Option<Vec<_>> = named.collect();
        named.ok_or_else(|| CliError::Usage("--port: several ports need names, as in http=9080".to_owned()))
    }

    /// Returns the manifest of a new service, in the short form.
    fn manifest(&self, service: &ServiceName, own: IpAddr) -> Result<String, CliError> {
        let ports = match self.port.as_slice() {
            [] => return Err(CliError::Usage(format!("--port is missing: {service} is a new service"))),
            [PortArgument(None, number)] => format!("port: {number}\n"),
            _ => {
                let named = self.named_ports()?.into_iter().map(|(name, number)| format!("{name}: {number}"));
                format!("ports: {{{}}}\n", Vec::from_iter(named).join(", "))
            }
        };
        let instances = if self.at.is_empty() { vec![own.to_string()] } else { self.at.clone() };
        let health = self.health.as_ref().map(|health| format!("health: {}\n", json!(health))).unwrap_or_default();
        let sidecar = if self.sidecar { "sidecar: true\n" } else { "" };
        let private = if self.private { "export: false\n" } else { "" };
        Ok(format!("service: {service}\n{ports}instances: {}\n{health}{sidecar}{private}", json!(instances)))
    }
}

/// Parses a service's name, whose namespace is `default` unless the name or `-n` has another.
fn named(namespace: &Namespace, name: &str) -> Result<ServiceName, CliError> {
    let default = || Label::from_str("default").ok();
    Namespace(namespace.0.clone().or_else(default)).qualify(name)
}

/// Returns the path of a service's manifest, in the directory that the gateway's configuration names.
fn file_of(config: &Value, service: &ServiceName) -> Result<PathBuf, CliError> {
    let Some(manifests) = config["manifests"].as_str().map(PathBuf::from).filter(|manifests| manifests.is_dir()) else {
        let text =
            "the gateway reads no manifests of this machine: run this beside it; on Kubernetes, create a ServiceExport";
        return Err(CliError::Failed(text.to_owned()));
    };
    Ok(manifests.join(format!("{}.{}.service.yaml", service.namespace, service.name)))
}

pub(super) async fn create(asker: &Asker, args: Args) -> Result<(), CliError> {
    let service = named(&asker.namespace, &args.service)?;
    let config = asker.client.get("/v1/config").await?;
    let file = file_of(&config, &service)?;
    let control = config["listen"]["control"].as_str().and_then(|address| address.parse::<SocketAddr>().ok());
    let own =
        control.ok_or_else(|| CliError::Failed("the gateway does not say its address: give --at".to_owned()))?.ip();
    let ManifestUpdate { text, changes } = args.apply_to(&file, &service, own)?;
    write_manifest(&file, &text, own)?;
    if matches!(asker.output, Output::Table) {
        changes.iter().try_for_each(|change| print(&format!("{change}\n")))?;
    }

    let known = wait_until_read(asker, &service, &file.file_name().unwrap_or_default().to_string_lossy()).await?;
    if let Some(taken) = taken_address(asker, &known).await? {
        notify(format_args!(
            "from this machine, calls to the service reach another program, which has port {} of all addresses: let it listen on {own} only",
            taken.port()
        ));
    }
    let host = known.host;
    let port = args.port.first().map(|port| port.1).or(known.ports.first().map(|port| port.port));
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    let result = json!({"service": service, "file": file, "changes": changes});
    tell_of(asker, &result, &format!("{service} is offered as {host}{port}"))
}

pub(super) async fn delete(asker: &Asker, name: &str) -> Result<(), CliError> {
    let service = named(&asker.namespace, name)?;
    let file = file_of(&asker.client.get("/v1/config").await?, &service)?;
    fs::remove_file(&file).map_err(|error| CliError::Failed(format!("{}: {error}", file.display())))?;
    tell_of(asker, &json!({"service": service, "file": file}), &format!("{service} is withdrawn"))
}

/// Fails if another file beside `file` defines the service. That definition would stay in use, and the new file would
/// only add an export to it.
fn check_is_new(file: &Path, service: &ServiceName) -> Result<(), CliError> {
    let directory = file.parent().unwrap_or(file);
    let checked = isthmus_sources::check(directory, &ReadOptions::default());
    let checked = checked.map_err(|error| CliError::Failed(format!("{}: {error}", directory.display())))?;
    let object = ObjectIdentity {
        group: String::new(),
        kind: "Service".to_owned(),
        namespace: service.namespace.to_string(),
        name: service.name.to_string(),
    };
    if checked.objects.contains(&object) {
        return Err(CliError::Failed(format!("another file in {} defines {service}: edit that", directory.display())));
    }
    Ok(())
}

/// Validates a draft and renames it, so that the gateway never reads a partial or invalid file.
fn write_manifest(file: &Path, text: &str, own: IpAddr) -> Result<(), CliError> {
    let failed = |error| CliError::Failed(format!("cannot write {}: {error}", file.display()));
    let draft = file.with_extension("draft");
    fs::write(&draft, text).and_then(|()| copy_access(file, &draft)).map_err(failed)?;
    if let Err(error) = check(&draft, own) {
        fs::remove_file(&draft).map_err(failed)?;
        return Err(error);
    }
    fs::rename(&draft, file).map_err(failed)
}

/// Gives `draft` the owner and mode of `file`. If that is not possible, all may read it, because the gateway runs as
/// another user.
fn copy_access(file: &Path, draft: &Path) -> io::Result<()> {
    let kept = fs::metadata(file).and_then(|former| {
        chown(draft, Some(former.uid()), Some(former.gid()))?;
        Ok(former.permissions())
    });
    fs::set_permissions(draft, kept.unwrap_or_else(|_| fs::Permissions::from_mode(0o644)))
}

/// Validates a manifest as the gateway at `own` would. The gateway would keep an invalid one's last good state.
fn check(file: &Path, own: IpAddr) -> Result<(), CliError> {
    let rules = ReadOptions { allow_loopback: own.is_loopback(), ..ReadOptions::default() };
    let checked = isthmus_sources::check(file, &rules).map_err(|error| CliError::Failed(error.to_string()))?;
    let wrong = checked.problems.into_iter().find(|problem| problem.severity == ProblemSeverity::Error);
    wrong.map_or(Ok(()), |problem| Err(CliError::Usage(problem.reason)))
}

/// Returns the service's virtual address if the gateway cannot bind it because another program has the port.
async fn taken_address(asker: &Asker, service: &Service) -> Result<Option<SocketAddr>, CliError> {
    sleep(BOUND_WITHIN).await;
    let status: Status = read(asker, "/v1/status").await?;
    let unbound = status.vips.first_unbound.map(|unbound| unbound.address);
    Ok(unbound.filter(|address| Some(address.ip()) == service.vip))
}

/// Returns the service once the gateway has it.
async fn wait_until_read(asker: &Asker, service: &ServiceName, file: &str) -> Result<Service, CliError> {
    let end = Instant::now() + READ_WITHIN;
    loop {
        let problems: Problems = read(asker, "/v1/problems").await?;
        let mut ours = problems
            .problems
            .iter()
            .filter(|problem| problem.severity == "error")
            .filter(|problem| problem.file.as_deref().is_some_and(|known| known.ends_with(file)));
        if let Some(problem) = ours.next() {
            return Err(CliError::Failed(format!("{file}: {}", problem.reason)));
        }
        let services: Services = read(asker, "/v1/services").await?;
        if let Some(known) = services.services.into_iter().find(|known| known.name == *service) {
            return Ok(known);
        }
        if Instant::now() > end {
            return Err(CliError::Failed(format!("the gateway has not taken {file} yet: see `isthmus problem list`")));
        }
        sleep(LOOK_EVERY).await;
    }
}

async fn read<T: serde::de::DeserializeOwned>(asker: &Asker, path: &str) -> Result<T, CliError> {
    serde_json::from_value(asker.client.get(path).await?).map_err(|error| crate::client::unreadable(&error))
}

fn tell_of(asker: &Asker, result: &Value, text: &str) -> Result<(), CliError> {
    match asker.output {
        Output::Json => print(&format!("{result:#}\n")),
        Output::Table => print(&format!("{text}\n")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Add {
        #[command(flatten)]
        args: Args,
    }

    fn written(args: &str) -> Result<String, String> {
        let args =
            Add::try_parse_from(["add"].into_iter().chain(args.split(' '))).map_err(|error| error.to_string())?;
        let service = named(&Namespace::default(), &args.args.service).map_err(|error| error.to_string())?;
        args.args.manifest(&service, [10, 0, 0, 5].into()).map_err(|error| error.to_string())
    }

    const PRIVATE: &str =
        "service: shop/db\nport: 80\ninstances: [\"10.0.7.1\"]\nhealth: {path: /a}\nsidecar: true\nexport: false\n";

    /// Runs the command for `shop/db` in a directory whose file `name` has [`PRIVATE`].
    fn again(name: &str, flags: &str) -> Result<ManifestUpdate, String> {
        let directory = tempfile::tempdir().expect("a directory");
        fs::write(directory.path().join(name), PRIVATE).expect("written");
        let words = ["add", "shop/db"].into_iter().chain(flags.split_whitespace());
        let args = Add::try_parse_from(words).map_err(|error| error.to_string())?.args;
        let file = directory.path().join("own.yaml");
        args.apply_to(&file, &"shop/db".parse().expect("valid"), [10, 0, 0, 5].into())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn each_flag_changes_only_its_own_setting() {
        for (flags, expected) in [
            ("", &[][..]),
            ("--port 80 --sidecar --private", &[]),
            ("--at 10.0.7.1 --at 10.0.7.2", &[r#"instances: ["10.0.7.1"] -> ["10.0.7.1","10.0.7.2"]"#]),
            ("--port 81", &["port: 80 -> 81"]),
            ("--port http=81", &["port: 80 -> none", r#"ports: none -> {"http":81}"#]),
            ("--health /b", &[r#"health: {"path":"/a"} -> {"path":"/b"}"#]),
            ("--no-health", &[r#"health: {"path":"/a"} -> none"#]),
            ("--no-sidecar", &["sidecar: true -> false"]),
            ("--no-private", &["export: false -> true"]),
        ] {
            let updated = again("own.yaml", flags).expect(flags);
            assert_eq!(Vec::from_iter(updated.changes.iter().map(ToString::to_string)), expected, "{flags}");
            assert_eq!(updated.text.contains("export: false"), flags != "--no-private", "{flags}");
        }
        assert!(again("own.yaml", "--private --no-private").is_err());
    }

    #[test]
    fn a_service_of_another_file_is_not_exported_by_a_second_one() {
        assert!(again("other.yaml", "--port 80").expect_err("it exists").contains("another file"));
    }

    #[test]
    fn create_writes_a_short_form_service_from_its_flags() {
        let expected = "service: default/reviews\nport: 9080\ninstances: [\"10.0.0.5\"]\nhealth: \"/healthz\"\n";
        assert_eq!(written("reviews --port 9080 --health /healthz").as_deref(), Ok(expected));
        let expected = "service: shop/db\nports: {tcp: 5432, http: 80}\ninstances: [\"10.0.7.1\",\"fd00::1\"]\nsidecar: true\nexport: false\n";
        let args = "shop/db --port tcp=5432 --port http=80 --at 10.0.7.1 --at fd00::1 --sidecar --private";
        assert_eq!(written(args).as_deref(), Ok(expected));
        assert!(written("db --port 1 --at DB.example.com.").is_ok_and(|text| text.contains(r#"["db.example.com"]"#)));
        for (args, why) in [
            ("db --port 1 --at db.example.com:1", "its port in --port"),
            ("reviews", "--port is missing"),
            ("reviews --port 0", "not a port"),
            ("reviews --port 1 --port 2", "need names"),
            ("a/b/c --port 1", "a/b/c"),
        ] {
            assert!(written(args).expect_err(args).contains(why), "{args}");
        }
    }
}
