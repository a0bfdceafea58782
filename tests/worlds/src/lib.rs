//! A discrete-event simulation around [`isthmus_decision`], which measures Isthmus against no mesh at all.
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | `dice` | random numbers that a seed fixes for good |
//! | `world` | regions, servers, calls and events: their description, their generator, and their words |
//! | `run` | one world's calls, through Isthmus, without a mesh, or by a fixed split |
//! | `score` | the good calls of a run, harm and gain |
//! | `search`, `shapes` | the best fixed split; the worlds that were also measured with real processes |
//! | `report` | the distribution over many worlds, and the timeline of one |
//! | [`command`] | the command line |

pub mod command;
mod dice;
mod report;
mod run;
mod score;
mod search;
mod shapes;
mod world;
