//! The dependency graph: callers to the left, callees to the right. Pure and deterministic.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_api::{Calls, Graph, GraphEdge, Node, Sum, TrafficReport};

/// The most nodes in a graph: more are not legible on a screen.
const NODES_MAX: usize = 40;
/// The most nodes per column.
const ROWS_MAX: usize = 12;
/// The source node of unauthenticated calls.
const OUTSIDE: &str = "outside";

/// A node of the graph: a service or a whole namespace in a cluster.
type Place = (Option<String>, String);

/// Builds the graph of the current calls. With too many nodes, all but the busiest are grouped by namespace. Namespaces
/// in `open` are not grouped.
pub(crate) fn graph(traffic: &TrafficReport, open: &BTreeSet<String>) -> Graph {
    let present: Vec<&Calls> = traffic.calls.iter().filter(|calls| calls.per_second > 0.0).collect();
    let mut all = busiest(&present, |place| place);
    let namespace = |(cluster, name): &Place| {
        let namespace = (cluster.clone(), name.split_once('/')?.0.to_owned());
        (!open.contains(&id(&namespace))).then_some(namespace)
    };
    let namespaces: BTreeSet<Place> = all.iter().filter_map(namespace).collect();
    // Nodes that cannot be grouped (no namespace, or one in `open`) come first.
    all.sort_by_key(|place| namespace(place).is_some());
    let alone = match all.len() {
        ..=NODES_MAX => all.len(),
        _ if open.is_empty() => NODES_MAX.saturating_sub(namespaces.len()),
        _ => 0,
    };
    let mut sizes: BTreeMap<Place, usize> = BTreeMap::new();
    all[alone..].iter().filter_map(namespace).for_each(|namespace| *sizes.entry(namespace).or_default() += 1);
    // A namespace with one remaining node needs no group.
    sizes.retain(|_, size| *size > 1);
    let alone: BTreeSet<&Place> = all[..alone].iter().collect();
    let group = |place: Place| {
        let group = namespace(&place).filter(|namespace| !alone.contains(&place) && sizes.contains_key(namespace));
        group.unwrap_or(place)
    };
    // If there are too many nodes even after grouping, only the busiest are shown.
    let places = busiest(&present, group);
    let left_out = places.len().saturating_sub(NODES_MAX);
    let shown: BTreeSet<Place> = places.into_iter().take(NODES_MAX).collect();
    let mut edges: BTreeMap<(Place, Place), Sum> = BTreeMap::new();
    for calls in present {
        let ends = (group(source(calls)), group(called(calls)));
        if ends.0 != ends.1 && shown.contains(&ends.0) && shown.contains(&ends.1) {
            edges.entry(ends).or_default().add(calls);
        }
    }
    let columns = columns(&shown, edges.keys());
    let mut sizes_of_columns: BTreeMap<usize, usize> = BTreeMap::new();
    columns.values().for_each(|column| *sizes_of_columns.entry(*column).or_default() += 1);
    let mut rows: BTreeMap<usize, usize> = BTreeMap::new();
    let node = |place: &Place| {
        let column = columns.get(place).copied().unwrap_or_default();
        let row = rows.entry(column).or_default();
        *row += 1;
        // A column that is too long for a screen wraps into another.
        let before: usize = sizes_of_columns.range(..column).map(|(_, size)| size.div_ceil(ROWS_MAX)).sum();
        let (column, row) = (before + (*row - 1) / ROWS_MAX, (*row - 1) % ROWS_MAX);
        let services = sizes.get(place).copied().unwrap_or(1);
        let label = if services > 1 { format!("{} ({services})", place.1) } else { place.1.clone() };
        Node { id: id(place), label, cluster: place.0.clone(), services, column, row }
    };
    let edge = |((from, to), sum): (&(Place, Place), &Sum)| GraphEdge {
        from: id(from),
        to: id(to),
        per_second: sum.per_second,
        failed_per_second: sum.failed_per_second,
    };
    Graph { nodes: shown.iter().map(node).collect(), edges: edges.iter().map(edge).collect(), left_out }
}

/// Returns the nodes of all calls, mapped by `group`, the busiest first.
fn busiest(calls: &[&Calls], group: impl Fn(Place) -> Place) -> Vec<Place> {
    let mut busy: BTreeMap<Place, f64> = BTreeMap::new();
    for calls in calls {
        for place in [source(calls), called(calls)] {
            *busy.entry(group(place)).or_default() += calls.per_second;
        }
    }
    let mut busy: Vec<(Place, f64)> = busy.into_iter().collect();
    busy.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    busy.into_iter().map(|(place, _)| place).collect()
}

fn source(calls: &Calls) -> Place {
    (calls.source_cluster.clone(), calls.source.clone().unwrap_or_else(|| OUTSIDE.to_owned()))
}

fn called(calls: &Calls) -> Place {
    (calls.cluster.clone(), calls.service.clone().unwrap_or_else(|| "unknown".to_owned()))
}

fn id((cluster, name): &Place) -> String {
    format!("{}|{name}", cluster.as_deref().unwrap_or_default())
}

/// Returns each node's distance from a node without callers. A cycle starts at its first node by name.
fn columns<'a>(places: &BTreeSet<Place>, edges: impl Iterator<Item = &'a (Place, Place)>) -> BTreeMap<Place, usize> {
    let mut callees: BTreeMap<&Place, Vec<&Place>> = BTreeMap::new();
    let mut is_called = BTreeSet::new();
    for (from, to) in edges {
        callees.entry(from).or_default().push(to);
        is_called.insert(to);
    }
    let mut columns: BTreeMap<Place, usize> = BTreeMap::new();
    let first = places.iter().filter(|place| !is_called.contains(place));
    for start in first.chain(places) {
        if columns.contains_key(start) {
            continue;
        }
        let mut front = vec![start];
        for column in 0.. {
            let new: Vec<&Place> = front.into_iter().filter(|place| !columns.contains_key(*place)).collect();
            columns.extend(new.iter().map(|place| ((*place).clone(), column)));
            front = new.into_iter().filter_map(|place| callees.get(place)).flatten().copied().collect();
            if front.is_empty() {
                break;
            }
        }
    }
    columns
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
            ..Calls::default()
        }
    }

    fn graph_of(calls: Vec<Calls>, open: &[&str]) -> Graph {
        let open = open.iter().map(|id| (*id).to_owned()).collect();
        graph(&TrafficReport { calls, ..TrafficReport::default() }, &open)
    }

    #[test]
    fn callers_are_to_the_left_also_in_a_circle() {
        let graph = graph_of(
            vec![calls("", "a/web"), calls("a/web", "a/api"), calls("a/api", "a/web"), calls("a/api", "a/db")],
            &[],
        );
        let column = |label: &str| graph.nodes.iter().find(|node| node.label == label).expect(label).column;
        assert_eq!([column("outside"), column("a/web"), column("a/api"), column("a/db")], [0, 1, 2, 3]);
        let places: BTreeSet<_> = graph.nodes.iter().map(|node| (node.column, node.row)).collect();
        assert_eq!((places.len(), graph.edges.len()), (4, 4));
    }

    #[test]
    fn a_thousand_services_are_grouped_and_a_group_can_be_opened() {
        let many = |_| (0..1_000).map(|number| calls("", &format!("ns{}/s{number}", number % 10))).collect::<Vec<_>>();
        let graph = graph_of(many(()), &[]);
        // Ten namespace groups, the `outside` node, and the 29 busiest services.
        assert_eq!((graph.nodes.len(), graph.edges.len(), graph.left_out), (NODES_MAX, NODES_MAX - 1, 0));
        let services: usize = graph.nodes.iter().map(|node| node.services).sum();
        assert!(services == 1_001 && graph.nodes.iter().any(|node| node.label == "ns3 (100)"));
        let opened = graph_of(many(()), &["us-east|ns3"]);
        assert_eq!(opened.left_out, 10 + 100 - NODES_MAX);
        assert!(opened.nodes.len() == NODES_MAX && opened.nodes.iter().any(|node| node.label.starts_with("ns3/s")));
    }
}
