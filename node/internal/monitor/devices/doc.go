// Package devices observes the devices of the whole cluster. Nothing in the protocol depends on it. It has four parts:
//
//   - [Collector] answers which devices are connected, their traffic, their last transitions, and which devices have
//     moved between gateways.
//   - [AlarmMonitor] detects the problems that only an administrator can solve: a clock that went back, a key that two
//     machines use, a misread configuration file, and a load balancer that forgets flows.
//   - [FileMonitor] notices that a device has begun to use its renewed file.
//   - [SilenceMonitor] finds the devices that should be heard and are not: a device that is always on, many devices
//     that fall silent together, and those that have not come back after the loss of a gateway. The serving gateway of a device records in the session table when the device has fallen silent,
//     so every gateway draws the same conclusions without asking the other gateways.
//
// An alarm is broadcast by the gateway that sees the symptom. It is on no board of problems, because it must outlast
// that gateway, and each further board costs traffic while idle. Traffic counters are queried and not replicated,
// because they change constantly and are seldom read.
//
// The side of a split that loses the devices keeps their keys for three minutes, and no message tells it that they have
// left. So while a gateway is outranked, or doubts that the others are dead, it counts no device that has been silent
// for 37 s.
package devices
