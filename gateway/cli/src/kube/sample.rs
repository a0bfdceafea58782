//! `isthmus sample`: the bookshop's manifests for Kubernetes. Its pods run `isthmus sample-app` from our own image.

use clap::ValueEnum;
use isthmus_api::Status;
use isthmus_config::kube::NAMESPACE;
use isthmus_model::name::ClusterName;
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::Api;
use serde_json::json;

use super::install::get_json;
use super::{chart, client, failed, progress};
use crate::{Asker, CliError, print};

pub(crate) const EXAMPLES: &str = "\
productpage calls reviews and details, and reviews calls ratings, all by their global names. Each response names the cluster that sent it.

Examples:
  # With the name and the image of the cluster's installation
  isthmus sample --context us-east | kubectl --context us-east apply -f -
  # Two of the services, without asking a cluster
  isthmus sample reviews ratings --cluster us-west > bookshop.yaml";

const NAMESPACE_MANIFEST: &str = "\
apiVersion: v1
kind: Namespace
metadata:
  name: shop
  labels: {isthmus.dev/inject: enabled}
";
const SERVICE_TEMPLATE: &str = include_str!("sample.yaml");

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The services; by default all
    #[arg(value_name = "SERVICE")]
    services: Vec<SampleService>,
    /// The cluster's name in the responses; by default that of --context, or `local`
    #[arg(long, value_name = "NAME")]
    cluster: Option<ClusterName>,
    /// The image; by default that of the gateways of --context, or of this release
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum SampleService {
    Productpage,
    Reviews,
    Details,
    Ratings,
}

impl SampleService {
    /// Returns the service's name, and those of the services that it calls.
    fn name_and_callees(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Self::Productpage => ("productpage", &["reviews", "details"]),
            Self::Reviews => ("reviews", &["ratings"]),
            Self::Details => ("details", &[]),
            Self::Ratings => ("ratings", &[]),
        }
    }

    fn render_manifests(self, cluster: &str, image: &str) -> String {
        let (name, callees) = self.name_and_callees();
        let own = [format!("--service={name}"), format!("--cluster={cluster}"), "--listen=[::]:9080".to_owned()];
        let calls = callees.iter().map(|name| format!("--calls={name}=http://{name}.shop.svc.clusterset.local:9080/"));
        let args: Vec<String> = ["sample-app".to_owned()].into_iter().chain(own).chain(calls).collect();
        // Quote values as JSON, which is valid YAML, so that any text stays one value. Substitute the image last, so
        // that placeholders in its text are not expanded.
        let text = SERVICE_TEMPLATE.replace("${NAME}", name).replace("${ARGS}", &json!(args).to_string());
        text.replace("${IMAGE}", &json!(image).to_string())
    }
}

pub(crate) async fn run(asker: &Asker, context: Option<&str>, args: Args) -> Result<(), CliError> {
    let image = match (args.image, context) {
        (Some(image), _) => image,
        (None, Some(context)) => installed_image(context).await?,
        (None, None) => chart::release_image(),
    };
    let cluster = match (args.cluster, context) {
        (Some(cluster), _) => cluster.to_string(),
        (None, Some(_)) => get_json::<Status>(&asker.client, "/v1/status").await?.cluster.to_string(),
        (None, None) => "local".to_owned(),
    };
    let is_wanted = |service: &&SampleService| args.services.is_empty() || args.services.contains(service);
    let services = SampleService::value_variants().iter().filter(is_wanted);
    let documents: Vec<String> = services.map(|service| service.render_manifests(&cluster, &image)).collect();
    print(&format!("{NAMESPACE_MANIFEST}---\n{}", documents.join("---\n")))
}

async fn installed_image(context: &str) -> Result<String, CliError> {
    let client = client(Some(context)).await.map_err(CliError::Failed)?;
    let set = Api::<StatefulSet>::namespaced(client, NAMESPACE).get_opt(progress::GATEWAYS).await;
    let set = set.map_err(|error| failed("cannot read the installation", &error))?;
    let missing = || CliError::Failed(format!("Isthmus is not installed in {context}: run `isthmus install` first"));
    set.as_ref().and_then(progress::gateway_image).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn image_with_yaml_syntax_is_escaped_in_the_manifest() {
        let image = "a: b\n# ${NAME} \"c\"";
        let text = SampleService::Reviews.render_manifests("us-west", image);
        let objects: Vec<Value> = text.split("---\n").map(|text| serde_saphyr::from_str(text).expect("YAML")).collect();
        let container = &objects[1]["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["image"], image);
        assert_eq!(container["args"][2], "--cluster=us-west");
        assert_eq!(container["args"][4], "--calls=ratings=http://ratings.shop.svc.clusterset.local:9080/");
    }
}
