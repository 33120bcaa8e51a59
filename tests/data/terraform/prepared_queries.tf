terraform {
  required_providers {
    consul = { source = "hashicorp/consul" }
  }
}

resource "consul_prepared_query" "plain" {
  name    = "plain"
  service = "web"
}

resource "consul_prepared_query" "nearest" {
  name    = "nearest"
  service = "web"
  failover {
    nearest_n   = 2
    datacenters = ["dc2"]
  }
}

resource "consul_prepared_query" "targets" {
  name    = "targets"
  service = "web"
  failover {
    targets {
      datacenter = "dc2"
    }
    targets {
      datacenter = "dc3"
    }
  }
}
