package quorate

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
)

// Register gives a name to an owner, without a lease. If the same owner has the name already, it
// replaces the metadata. It fails with [ErrNameTaken] if the name has another owner or a lease.
func (c *Client) Register(
	ctx context.Context, name, owner string, options ...Option,
) (Entry, error) {
	return c.execute(ctx, RegisterCommand(name, owner, options...), nil)
}

// Unregister deletes a name, whoever owns it, or fails with [ErrNotFound]. With [IfToken], it
// deletes only that grant.
func (c *Client) Unregister(ctx context.Context, name string, options ...Option) error {
	_, err := c.execute(ctx, UnregisterCommand(name, options...), nil)
	return err
}

// Join adds a member to a group, or replaces its metadata. The member has no lease, and stays until
// it is removed. For a member that ends with its process, use [Client.KeepJoined].
func (c *Client) Join(ctx context.Context, group, member string, options ...Option) (Entry, error) {
	return c.execute(ctx, JoinCommand(group, member, options...), nil)
}

// Leave removes a member from a group, or fails with [ErrNotFound]. With [IfToken], it removes only
// that grant.
func (c *Client) Leave(ctx context.Context, group, member string, options ...Option) error {
	_, err := c.execute(ctx, LeaveCommand(group, member, options...), nil)
	return err
}

// execute sends one command, with the epoch of its lease, or else of its guards.
func (c *Client) execute(ctx context.Context, command Command, lease *epochs) (Entry, error) {
	if err := command.check(); err != nil {
		return Entry{}, err
	}

	// A DELETE has no body that could hold the guards.
	r := command.request()
	if command.isDelete() && len(command.guards) > 0 {
		r = batchRequest([]Command{command}, command.guards)
		r.command = &command
	}
	r.lease = cmp.Or(lease, c.heldNames.epochsFor(command.guards))
	r.isGuarded = len(command.guards) > 0
	// A batch in ap would reserve no name, and a cause would apply to all commands of a batch.
	r.isShareable = c.mode == CP && command.mayShareGuards() && !command.isOverdue
	if command.isHarmlessLate(lease != nil) {
		r.resend = resendInTurn
	}

	response, err := c.call(ctx, r)
	if err != nil || command.isDelete() {
		return Entry{}, err
	}
	return *response.value.(*Entry), nil
}

// Result is the result of one command of a batch.
type Result struct {
	// Entry is what a registration or join has written.
	Entry Entry
	// Err is the rejection of the command, or nil.
	Err error
}

// Batch applies up to 1,000 commands in order, and returns the result of each. A rejected command
// does not stop the others.
func (c *Client) Batch(ctx context.Context, commands ...Command) ([]Result, error) {
	response, err := c.sendBatch(ctx, commands, nil)
	if err != nil {
		return nil, err
	}

	results := make([]Result, len(commands))
	for i, part := range response.value.([]batchPart) {
		if part.Entry != nil {
			results[i].Entry = *part.Entry
		} else if part.Code != "" {
			var rejection failures
			rejection.record(part.rejection(response.server))
			results[i].Err = rejection.toError(commands[i].String(), true)
		}
	}
	return results, nil
}

// Commit applies up to 1,000 commands atomically, in the mode cp. If a guard does not hold or a
// command is rejected, none is applied. It returns an entry for each command, which is empty for a
// deletion.
func (c *Client) Commit(ctx context.Context, guards []Guard, commands ...Command) ([]Entry, error) {
	// Even without guards, the field has to be present, because it asks for all or nothing.
	fields := []guardFields{}
	for _, guard := range guards {
		if err := guard.check(); err != nil {
			return nil, notSent("a batch", err)
		}
		fields = append(fields, guard.fields)
	}

	response, err := c.sendBatch(ctx, commands, fields)
	if rejection := (*Error)(nil); response != nil && errors.As(err, &rejection) {
		if i := response.failure.Command; i != nil && *i >= 0 && *i < len(commands) {
			rejection.Command = i
			rejection.because(fmt.Errorf("commands[%d] (%s) was rejected", *i, commands[*i]))
		}
	}
	if err != nil {
		return nil, err
	}

	entries := make([]Entry, len(commands))
	for i, part := range response.value.([]batchPart) {
		if part.Entry != nil {
			entries[i] = *part.Entry
		}
	}
	return entries, nil
}

// sendBatch sends commands, which are all or nothing unless guards is nil.
func (c *Client) sendBatch(
	ctx context.Context, commands []Command, guards []guardFields,
) (*response, error) {
	isHarmlessLate := guards == nil
	for i := range commands {
		err := commands[i].mistake()
		if err == nil && len(commands[i].guards) > 0 {
			err = errors.New("a guard applies to a whole batch: pass it to Commit")
		}
		if err != nil {
			return nil, notSent("a batch", fmt.Errorf("commands[%d]: %w", i, err))
		}
		isHarmlessLate = isHarmlessLate && commands[i].isHarmlessLate(false)
	}

	r := batchRequest(commands, guards)
	r.lease = c.heldNames.epochsFor(guards)
	if isHarmlessLate {
		r.resend = resendInTurn
	}
	return c.call(ctx, r)
}

func batchRequest(commands []Command, guards []guardFields) *request {
	items := make([]json.RawMessage, len(commands))
	header := http.Header{}
	for i := range commands {
		items[i] = commands[i].item()
		if commands[i].allowsLargeMeta {
			header.Set(largeMetaHeader, "true")
		}
	}

	body := map[string]any{"commands": items}
	if guards != nil {
		body["guards"] = guards
	}
	return &request{
		method:    http.MethodPost,
		path:      "batch",
		header:    header,
		body:      encode(body),
		decode:    decodeParts(len(commands)),
		isWrite:   true,
		isGuarded: guards != nil,
	}
}

// batchPart is the result of one command of a batch, or of one name of a lookup.
type batchPart struct {
	problem
	deletion
	Entry *Entry `json:"entry"`
}

// rejection returns the failure of a part that has a code. The server has processed the batch, so
// the outcome is certain.
func (part *batchPart) rejection(s *server) *failure {
	return &failure{server: s, problem: part.problem}
}

// decodeParts returns the decoder of a response with so many results.
func decodeParts(count int) func([]byte) (any, error) {
	return func(body []byte) (any, error) {
		var batch struct {
			Results []batchPart `json:"results"`
		}
		batch.Results = make([]batchPart, 0, count)
		if err := json.Unmarshal(body, &batch); err != nil {
			return nil, err
		}
		if len(batch.Results) != count {
			return nil, fmt.Errorf("%d results instead of %d", len(batch.Results), count)
		}
		for i := range batch.Results {
			batch.Results[i].Entry.dropPlaceholder()
			batch.Results[i].Current.dropPlaceholder()
		}
		return batch.Results, nil
	}
}
