resource "consul_acl_policy" "web" {
  name  = "team/web"
  rules = "mesh = \"read\""
}

resource "consul_acl_role" "dns" {
  name = "dns"

  templated_policies {
    template_name = "builtin/dns"
  }
}

resource "consul_acl_token" "web" {
  accessor_id = "5a1e5000-0000-4000-8000-000000000001"
  policies    = ["builtin/global-read-only", consul_acl_policy.web.name]
  roles       = [consul_acl_role.dns.name]

  templated_policies {
    template_name = "builtin/service"
    datacenters   = ["dc1"]

    template_variables {
      name = "web"
    }
  }
}
