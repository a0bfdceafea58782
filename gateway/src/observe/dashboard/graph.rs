//! The nodes and edges of the dependency graph. The browser lays them out. Pure and deterministic.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_api::{Calls, Graph, GraphEdge, Node, Sum, TrafficReport};

use super::{OUTSIDE, UNKNOWN, parts};

/// The most services that are shown one by one: more are not legible on a screen.
const SERVICES_MAX: usize = 50;
/// The most edges. The layout of more would keep a browser busy for seconds.
const EDGES_MAX: usize = 120;

/// A service or a namespace, and its cluster.
type GraphNodeKey<'a> = (Option<&'a str>, &'a str);

fn edge_nodes(calls: &Calls) -> [GraphNodeKey<'_>; 2] {
    [
        (calls.source_cluster.as_deref(), calls.source.as_deref().unwrap_or(OUTSIDE)),
        (calls.cluster.as_deref(), calls.service.as_deref().unwrap_or(UNKNOWN)),
    ]
}

fn namespace(name: &str) -> Option<&str> {
    Some(name.split_once('/')?.0)
}

fn node_id((cluster, name): GraphNodeKey<'_>) -> String {
    format!("{}|{name}", cluster.unwrap_or_default())
}

/// Returns the keys with the most failures first, and then those with the most calls.
fn worst_first<K>(sums: impl IntoIterator<Item = (K, Sum)>) -> Vec<(K, Sum)> {
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by(|(_, one), (_, other)| {
        other.failed_per_second.total_cmp(&one.failed_per_second).then(other.per_second.total_cmp(&one.per_second))
    });
    sums
}

/// Returns the names that get nodes of their own. If there are too many, only some of the `chosen` namespace do.
fn unfolded<'a>(calls: &[&'a Calls], chosen: Option<&str>) -> BTreeSet<&'a str> {
    let mut sums: BTreeMap<&str, Sum> = BTreeMap::new();
    for calls in calls {
        for (_, name) in edge_nodes(calls).into_iter().filter(|(_, name)| namespace(name).is_some()) {
            sums.entry(name).or_default().add(calls);
        }
    }
    let has_room = sums.len() <= SERVICES_MAX;
    let names = worst_first(sums).into_iter().map(|(name, _)| name);
    names.filter(|name| has_room || namespace(name) == chosen).take(SERVICES_MAX).collect()
}

/// Builds the graph of the calls that have an end in the `chosen` namespace, or of all.
pub(crate) fn graph(traffic: &TrafficReport, chosen: Option<&str>) -> Graph {
    let all = || traffic.calls.iter().filter(|calls| calls.per_second > 0.0);
    let namespaces: BTreeSet<&str> = all().flat_map(edge_nodes).filter_map(|(_, name)| namespace(name)).collect();
    let is_chosen =
        |calls: &&Calls| chosen.is_none() || edge_nodes(calls).iter().any(|(_, name)| namespace(name) == chosen);
    let shown: Vec<&Calls> = all().filter(is_chosen).collect();
    let alone = unfolded(&shown, chosen);
    let mut members: BTreeMap<GraphNodeKey<'_>, BTreeSet<&str>> = BTreeMap::new();
    let mut incoming = BTreeMap::<_, Vec<&Calls>>::new();
    let mut edges = BTreeMap::<_, Sum>::new();
    let mut plaintext = BTreeMap::new();
    for calls in shown {
        let [from, to] = edge_nodes(calls).map(|(cluster, name)| {
            // With its slash, a namespace differs from an external host.
            let folded = name.find('/').filter(|_| !alone.contains(name)).map_or(name, |slash| &name[..=slash]);
            members.entry((cluster, folded)).or_default().insert(name);
            (cluster, folded)
        });
        incoming.entry(to).or_default().push(calls);
        edges.entry([from, to]).or_default().add(calls);
        // Calls that reached nobody say nothing about TLS.
        if calls.mutual_tls || calls.failed_per_second < calls.per_second {
            *plaintext.entry([from, to]).or_insert(false) |= !calls.mutual_tls;
        }
    }
    let left_out = edges.len().saturating_sub(EDGES_MAX);
    let edges: BTreeMap<_, _> = worst_first(edges).into_iter().take(EDGES_MAX).collect();
    let node = |place: GraphNodeKey<'_>| {
        let names = &members[&place];
        let mut sum = Sum::default();
        let calls = || incoming.get(&place).into_iter().flatten().copied();
        calls().for_each(|calls| sum.add(calls));
        let only = names.first().filter(|_| names.len() == 1);
        Node {
            id: node_id(place),
            label: only.copied().unwrap_or(place.1.trim_end_matches('/')).to_owned(),
            cluster: place.0.map(str::to_owned),
            services: names.len(),
            versions: parts(calls(), |calls| only.and(calls.version.clone())).into_iter().map(|one| one.name).collect(),
            per_second: sum.per_second,
            failed_per_second: sum.failed_per_second,
        }
    };
    let edge = |(ends @ [from, to], sum): (&[GraphNodeKey<'_>; 2], &Sum)| GraphEdge {
        from: node_id(*from),
        to: node_id(*to),
        per_second: sum.per_second,
        failed_per_second: sum.failed_per_second,
        mutual_tls: plaintext.get(ends) == Some(&false),
    };
    Graph {
        nodes: edges.keys().flatten().copied().collect::<BTreeSet<_>>().into_iter().map(node).collect(),
        edges: edges.iter().filter(|([from, to], _)| from != to).map(edge).collect(),
        left_out,
        namespaces: namespaces.into_iter().map(str::to_owned).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(source: &str, service: &str) -> Calls {
        let cluster = Some("us-east".to_owned());
        Calls {
            source: Some(source.to_owned()).filter(|source| !source.is_empty()),
            source_cluster: cluster.clone(),
            service: Some(service.to_owned()),
            cluster,
            per_second: 1.0,
            mutual_tls: !source.is_empty(),
            ..Calls::default()
        }
    }

    fn graph_of(calls: Vec<Calls>, chosen: Option<&str>) -> Graph {
        graph(&TrafficReport { calls, ..TrafficReport::default() }, chosen)
    }

    fn labels(graph: &Graph) -> Vec<&str> {
        graph.nodes.iter().map(|node| node.label.as_str()).collect()
    }

    #[test]
    fn a_namespace_is_shown_with_its_neighbors_versions_and_mutual_tls() {
        let version = |name: &str| Calls { version: Some(name.to_owned()), ..calls("a/web", "b/api") };
        let all = vec![calls("", "a/web"), version("v1"), version("v2"), calls("b/api", "c/db")];
        let graph = graph_of(all, Some("a"));
        assert_eq!((labels(&graph), graph.namespaces.join("")), (vec!["a/web", "b/api", OUTSIDE], "abc".to_owned()));
        assert_eq!((graph.nodes[1].versions.join(" "), graph.nodes[1].per_second), ("v1 v2".to_owned(), 2.0));
        assert_eq!(graph.edges.iter().map(|edge| edge.mutual_tls).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn graph_collapses_namespaces_above_50_services_and_keeps_failing_ones_visible() {
        let many = |count| (0..count).map(|number| calls("", &format!("ns{}/s{number}", number % 10))).collect();
        assert_eq!([50, 51, 1_000].map(|count| graph_of(many(count), None).nodes.len()), [51, 11, 11]);
        let mut all: Vec<Calls> = many(1_000);
        all[993].failed_per_second = 0.5;
        let chosen = graph_of(all, Some("ns3"));
        assert_eq!((chosen.nodes.len(), chosen.nodes[0].services), (SERVICES_MAX + 2, 50));
        assert!(labels(&chosen).contains(&"ns3/s993"));
    }

    #[test]
    fn edges_are_limited() {
        let graph = graph_of((0..500).map(|number| calls("a/web", &format!("{number}.example.com"))).collect(), None);
        assert_eq!((graph.edges.len(), graph.left_out, graph.nodes.len()), (EDGES_MAX, 380, EDGES_MAX + 1));
    }
}
