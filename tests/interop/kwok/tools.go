//go:build tools

// Package kwok pins kwok, which simulates the nodes of TestControlPlane.
package kwok

import _ "sigs.k8s.io/kwok/cmd/kwok"
