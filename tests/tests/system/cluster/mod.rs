//! Process startup, the PD group, region scheduling and reads across stores.

mod ctl;
mod homes;
mod load;
mod nodes;
mod pd_group;
mod reads;
mod region_merge;
mod rejoin;
mod round_trips;
mod split_table;
mod startup;
mod store_identity;
