package regent

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"strings"
)

const tenantHeader = "X-Queen-Tenant"

// describeTenant returns the argument of queen.require_tenant, or "" if the client names no tenant.
// A client serves one tenant, so it keeps the first result, and later pushes depend on neither TokenFunc nor the broker.
func (c *Client) describeTenant(ctx context.Context) (string, error) {
	if known := c.tenant.Load(); known != nil {
		return *known, nil
	}
	find := c.config.header
	if c.asksTenant {
		find = c.askForTenant
	}
	header, err := find(ctx)
	if transient, ok := err.(*transientError); ok {
		err = transient.error
	}
	if err != nil {
		return "", fmt.Errorf("finding the client's tenant: %w", err)
	}
	description := tenantIn(header)
	c.tenant.Store(&description)
	return description, nil
}

// askForTenant returns a header that names the tenant for which the broker takes the client's requests.
func (c *Client) askForTenant(ctx context.Context) (http.Header, error) {
	var named string
	var reply struct {
		Tenant      string
		MultiTenant *bool
	}
	err := c.do(ctx, request{
		method: http.MethodGet, path: "/auth/me", onHeader: func(sent http.Header) { named = sent.Get(tenantHeader) },
		parse: func(body []byte) error {
			return fromBroker(json.Unmarshal(body, &reply) == nil && reply.MultiTenant != nil)
		},
	})
	// "*" stands for a token that may choose its tenant.
	return http.Header{tenantHeader: {cmp.Or(strings.Trim(reply.Tenant, "*"), named)}}, err
}

func tenantIn(header http.Header) string {
	var claims map[string]any
	if parts := strings.Split(header.Get("Authorization"), "."); len(parts) == 3 {
		// A gateway may use tokens of another format, which then name no tenant.
		payload, _ := base64.RawURLEncoding.DecodeString(strings.TrimRight(parts[1], "="))
		_ = json.Unmarshal(payload, &claims)
	}
	named := struct {
		Tenant string            `json:"tenant,omitempty"`
		Claims map[string]string `json:"claims"`
	}{header.Get(tenantHeader), map[string]string{}}
	collectUUIDs(named.Claims, "", claims)
	if named.Tenant == "" && len(named.Claims) == 0 {
		return ""
	}
	description, _ := json.Marshal(named) // Strings cannot fail.
	return string(description)
}

var uuidPattern = regexp.MustCompile(`^[[:xdigit:]]{8}(-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12}$`)

// Only the broker's settings say which claim is the tenant. Claims that cannot be one stay out of the database's log.
func collectUUIDs(found map[string]string, prefix string, claims map[string]any) {
	for name, value := range claims {
		if inner, ok := value.(map[string]any); ok {
			collectUUIDs(found, prefix+name+".", inner)
		} else if text, ok := value.(string); ok && uuidPattern.MatchString(text) {
			found[prefix+name] = text
		}
	}
}
