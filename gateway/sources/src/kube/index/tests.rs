mod fields;
mod limits;
mod narrowing;
mod tenancy;
mod unknown;

use isthmus_model::rules::ingress::{IngressGateway, IngressListener, ListenerProtocol};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::DynamicObject;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use super::*;
use crate::kube::watch::read_custom_object;
use crate::object::CATALOG_KINDS;
use crate::object::{ExportRecord, ReadOptions, endpoint_slice, service};

const SERVICES: WatchedResource = WatchedResource::Objects(ObjectKind::Service);

fn key(kind: ObjectKind, name: &str) -> ObjectKey {
    ObjectKey { kind, namespace: "shop".parse().expect("valid"), name: name.to_owned() }
}

fn name() -> ServiceName {
    "shop/reviews".parse().expect("valid")
}

fn service(port: i32) -> IndexUpdate {
    let service: Service = from(json!({"spec": {"ports": [{"name": "http", "port": port}]}}));
    let mut warnings = Vec::new();
    let object = service::convert(&service, &ReadOptions::default(), &mut warnings).map(Object::Service);
    IndexUpdate::Object(
        key(ObjectKind::Service, "reviews"),
        Box::new(ParsedObject { warnings, ..ParsedObject::from_parser(|_| object) }),
    )
}

/// A slice with the pods `reviews-1`, `reviews-2` and so on.
fn slice(name: &str, pods: &[u8]) -> IndexUpdate {
    let endpoint = |pod: &u8| json!({"addresses": [format!("10.0.0.{pod}")], "targetRef": {"kind": "Pod", "name": format!("reviews-{pod}")}});
    let slice: EndpointSlice = from(json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "reviews"}},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": pods.iter().map(endpoint).collect::<Vec<_>>(),
    }));
    let read = |warnings: &mut _| {
        endpoint_slice::convert(&slice, &ReadOptions::default(), warnings).map(Object::EndpointSlice)
    };
    IndexUpdate::Object(key(ObjectKind::EndpointSlice, name), Box::new(ParsedObject::from_parser(read)))
}

/// The documents of a text.
fn objects(text: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(text).expect("YAML")
}

fn kind_of(object: &Value) -> Option<ObjectKind> {
    let group = object["apiVersion"].as_str()?.split_once('/').map_or("", |(group, _)| group);
    let known = CATALOG_KINDS.iter().find(|(of, name, ..)| *of == group && object["kind"] == *name);
    known.map(|(.., kind)| *kind)
}

/// The change that a watch reports for an object that was created on that day.
fn created(object: &Value, namespace: &str, day: u8, options: &ReadOptions) -> IndexUpdate {
    let mut object = object.clone();
    object["metadata"]["namespace"] = namespace.into();
    object["metadata"]["creationTimestamp"] = format!("2026-01-0{day}T00:00:00Z").into();
    let Some(kind) = kind_of(&object) else {
        let part =
            IngressKind::ALL.into_iter().find(|part| object["kind"] == format!("{part:?}")).expect("of the ingress");
        return part.index_update_for(Event::Apply(from(object))).expect("it has a name");
    };
    let object: DynamicObject = from(object);
    let name = object.metadata.name.clone().expect("it has a name");
    let key = ObjectKey { kind, namespace: namespace.parse().expect("valid"), name };
    let reading = read_custom_object(&key, &object, options);
    IndexUpdate::Object(key, Box::new(reading))
}

fn from<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("of that type")
}

fn export() -> IndexUpdate {
    IndexUpdate::Object(
        key(ObjectKind::ServiceExport, "reviews"),
        Box::new(ParsedObject::from_parser(|_| Ok(Object::ServiceExport(ExportRecord::default())))),
    )
}

fn pod(number: u8, account: &str) -> IndexUpdate {
    let pod = PodRecord {
        service_account: account.parse().expect("valid"),
        sidecar_port: Some(15006),
        labels: Arc::default(),
        addresses: Vec::new(),
        node_addresses: Vec::new(),
        istio: None,
    };
    IndexUpdate::Pod(("shop".parse().expect("valid"), format!("reviews-{number}")), pod)
}

fn index(changes: impl IntoIterator<Item = IndexUpdate>) -> KubeIndex {
    let mut index = KubeIndex::default();
    changes.into_iter().for_each(|change| index.apply(change));
    index
}

/// The Service `shop/db`, from its manifest.
fn database(manifest: Value) -> IndexUpdate {
    let service: Service = from(manifest);
    let read = |warnings: &mut _| service::convert(&service, &ReadOptions::default(), warnings).map(Object::Service);
    IndexUpdate::Object(key(ObjectKind::Service, "db"), Box::new(ParsedObject::from_parser(read)))
}

#[test]
fn owners_of_addresses_follow_the_pods_only_while_a_service_has_host_names() {
    let running = |number: u8| {
        let IndexUpdate::Pod(name, record) = pod(number, "reader") else { panic!("a pod") };
        let addresses = vec![[10, 0, 0, number].into()];
        IndexUpdate::Pod(name, PodRecord { addresses, node_addresses: vec![[10, 1, 0, 1].into()], ..record })
    };
    let owners = |index: &mut KubeIndex| serde_json::to_value(&index.catalog().address_owners).expect("JSON");
    let mut index = index([running(1)]);
    assert_eq!(owners(&mut index), json!({}));

    let annotations = json!({"isthmus.dev/instance-hosts": "db.example"});
    index.apply(database(json!({"metadata": {"annotations": annotations}, "spec": {"ports": [{"port": 5432}]}})));
    assert_eq!(owners(&mut index), json!({"10.0.0.1": {"pod": "shop"}, "10.1.0.1": "node"}));
    index.apply(running(2));
    assert_eq!(owners(&mut index)["10.0.0.2"], json!({"pod": "shop"}));

    index.apply(IndexUpdate::ObjectGone(key(ObjectKind::Service, "db")));
    assert_eq!(owners(&mut index), json!({}));
}

#[test]
fn external_name_is_a_problem_only_if_it_is_exported() {
    let mut index = index([database(json!({"spec": {"type": "ExternalName"}}))]);
    assert_eq!(index.problems().list, []);
    let export = ParsedObject::from_parser(|_| Ok(Object::ServiceExport(ExportRecord::default())));
    index.apply(IndexUpdate::Object(key(ObjectKind::ServiceExport, "db"), Box::new(export)));
    assert!(index.problems().list.iter().any(|problem| problem.reason.contains("isthmus.dev/instance-hosts")));
}

#[test]
fn endpoints_get_their_properties_from_their_pods() {
    let mut index = index([service(80), slice("a", &[1]), slice("b", &[2]), pod(1, "reader"), export()]);
    let catalog = index.catalog();
    let service = &catalog.services[&name()];
    assert!(service.exported);
    let of = |service: &isthmus_model::service::LocalService| {
        let all = service.endpoints.iter();
        all.map(|endpoint| (endpoint.workload.to_string(), endpoint.sidecar_port)).collect::<Vec<_>>()
    };
    assert_eq!(of(service), [("shop/reader".to_owned(), Some(15006)), ("shop/default".to_owned(), None)]);
    // The pod is seen with its sidecar only after it is in the slice.
    index.apply(pod(2, "writer"));
    index.apply(IndexUpdate::PodGone(("shop".parse().expect("valid"), "reviews-1".to_owned())));
    let expected = [("shop/default".to_owned(), None), ("shop/writer".to_owned(), Some(15006))];
    assert_eq!(of(&index.catalog().services[&name()]), expected);
}

#[test]
fn objects_missing_from_a_relist_are_removed_at_its_end() {
    let mut index = index([service(80), slice("a", &[1]), export()]);
    let before = index.catalog();
    index.apply(IndexUpdate::ListBegins(SERVICES));
    assert!(Arc::ptr_eq(&before, &index.catalog()), "a list is no deletion");
    index.apply(service(80));
    index.apply(IndexUpdate::ListEnds(SERVICES));
    assert!(Arc::ptr_eq(&before, &index.catalog()), "nothing changed");
    index.apply(IndexUpdate::ListBegins(SERVICES));
    index.apply(IndexUpdate::ListEnds(SERVICES));
    assert!(index.catalog().services.is_empty());
    let reasons: Vec<String> = index.problems().list.into_iter().map(|problem| problem.reason).collect();
    assert!(
        reasons.iter().any(|reason| reason.contains("takes effect when Service shop/reviews exists")),
        "{reasons:?}"
    );
}

#[test]
fn an_invalid_version_leaves_the_last_good_one_in_use() {
    let mut index = index([service(80), export()]);
    let before = index.catalog();
    index.apply(service(0));
    assert!(Arc::ptr_eq(&before, &index.catalog()));
    let problems = index.problems().list;
    assert!(problems.iter().any(|problem| problem.severity == ProblemSeverity::Error), "{problems:?}");
    index.apply(IndexUpdate::ObjectGone(key(ObjectKind::ServiceExport, "reviews")));
    index.catalog();
    assert!(index.problems().list.is_empty(), "a Service that is not exported gets no remarks");
}

#[test]
fn a_failure_is_reported_until_the_watch_works_again() {
    let mut index = index([service(80), IndexUpdate::Failed(SERVICES, Some("connection refused".to_owned()))]);
    assert_eq!(index.catalog().services.len(), 1);
    assert!(index.problems().list[0].reason.contains("connection refused"));
    index.apply(IndexUpdate::Failed(SERVICES, None));
    assert!(index.problems().list.is_empty());
}

#[test]
fn an_istio_gateway_without_hosts_of_its_own_is_reported() {
    let gateway = |namespace: &str, since| {
        let listener = IngressListener::new("http/*".to_owned(), 80, Ok(ListenerProtocol::Http));
        let object =
            Object::IstioGateway(IngressGateway { since, listeners: vec![listener], ..IngressGateway::default() });
        let key = ObjectKey { namespace: namespace.parse().expect("valid"), ..key(ObjectKind::IstioGateway, "public") };
        IndexUpdate::Object(key, Box::new(ParsedObject::from_parser(|_| Ok(object))))
    };
    let mut index = index([gateway("shop", 2), gateway("books", 1)]);
    index.catalog();
    let problems: Vec<String> = index.problems().list.into_iter().map(|problem| problem.to_string()).collect();
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(
        problems[0].contains("IstioGateway shop/public: http/*: the Gateway books/public has these hosts"),
        "{problems:?}"
    );
}
